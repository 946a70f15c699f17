# The packages. Included by the Makefile.

# Version of the packages. Without the tag of the release, its number is followed by the time of the commit, and sorts before it.
VERSION = $(shell version=$$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1); \
	if [ ! -e .git ] || git tag --points-at HEAD | grep -qx "v$$version"; then echo "$$version"; \
	else TZ=UTC git log -1 --format="$$version~%cd" --date=format-local:%Y%m%d%H%M%S; fi)
TOOLS = target/tools/bin
# After changing a version, remove the installed tool from the directory above.
TOOL_VERSIONS = cargo-deb@3.8.0 cargo-fuzz@0.13.2 cargo-generate-rpm@0.21.1
PACKAGES = target/package
# MAINTAINER is the contact of the .deb, as `Name <address>`. Debian's formats require an address, so the default has a placeholder.
DEB_MAINTAINER = $(or $(MAINTAINER),the larder contributors <no-address@larder.invalid>)
# Date of the entry in the Debian changelog.
PACKAGE_DATE = $(shell git log -1 --format=%cD 2> /dev/null || date -R)
# Cargo profile of the packages.
PROFILE = release
# The .deb needs Debian's tools for its dependencies. The .rpm needs none.
DPKG = $(shell command -v dpkg)

.PHONY: package

package: rust $(if $(DPKG),$(TOOLS)/cargo-deb) $(TOOLS)/cargo-generate-rpm ## Build an .rpm in target/package, and a .deb where dpkg exists
	LARDER_VERSION='$(VERSION)' $(CARGO) build --profile $(PROFILE) --locked --bins
	LARDER_VERSION='$(VERSION)' $(CARGO) run --locked --example generate
	CARGO='$(CARGO)' packaging/stage.sh target/$(PROFILE) target/package/stage
	mkdir -p $(PACKAGES)
ifneq ($(DPKG),)
	@$(INSTALL) dpkg-dev
	printf 'larder (%s-1) unstable; urgency=medium\n\n  * New upstream release: see CHANGELOG.md.\n\n -- %s  %s\n' \
		'$(VERSION)' "$(DEB_MAINTAINER)" '$(PACKAGE_DATE)' > target/package/changelog.Debian
	$(TOOLS)/cargo-deb --package larder --no-build --no-strip --locked --maintainer "$(DEB_MAINTAINER)" \
		--deb-version "$(VERSION)-1" $(DEB_OPTIONS) -o $(PACKAGES)/
else
	@echo "Building no .deb, because dpkg is not installed."
endif
	$(TOOLS)/cargo-generate-rpm --set-metadata 'version = "$(VERSION)"' $(RPM_OPTIONS) -o $(PACKAGES)/

# Cargo tools. They run briefly, so optimizing them would cost more time than it saves.
$(TOOLS)/%:
	CARGO_PROFILE_DEV_DEBUG=false $(CARGO) install --quiet --locked --debug --force --root $(dir $(@D)) $(filter $*@%,$(TOOL_VERSIONS))
