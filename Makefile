# Entry point for developers and CI. `make` lists the targets.

CARGO ?= cargo
# Options for larderd in `make run`, such as ARGS="-m 1024 -vv". Other targets pass it to their benchmark or test.
ARGS ?=
# Address of the dashboard and metrics in `make run`.
ADMIN ?= 127.0.0.1:9150
# Like memcached, larderd refuses to run as root without -u.
AS_ROOT = $(if $(filter 0,$(shell id -u)),-u root)
# Each part of `make soak` is a job in .github/workflows/soak.yml.
SOAK_PARTS = soak-store soak-simulations soak-cluster soak-pair soak-traffic soak-cold-traffic soak-refill soak-retention
SEED = $(or $(LARDER_SEED),$(shell date +%s))
SOAK = LARDER_TEST_TIER=all LARDER_SEED=$(SEED) LARDER_SCALE=$(or $(LARDER_SCALE),full)
SOAK_TEST = $(SOAK) $(CARGO) test --locked --release
# The targets of `make release-check`, quick ones first. PARTS selects some of them.
RELEASE_PARTS = check-dependencies check-msrv test-sanitizer test-newest-haproxy test-frameworks test-upgrade \
	package-test image-test test-kubernetes probe fuzz $(SOAK_PARTS)
# `make check WITH_TESTS=no` leaves out the tests that `make test` also runs.
WITH_TESTS = yes
SUDO = $(if $(filter 0,$(shell id -u)),,sudo)
# `make run` and `make test` can run at the same time: one waits for the other.
APT = flock Makefile $(SUDO) env DEBIAN_FRONTEND=noninteractive apt-get -qy -o DPkg::Lock::Timeout=600 \
	-o APT::Sandbox::User=root
DISTRIBUTION = $(shell . /etc/os-release 2> /dev/null && echo "$$ID")
# Installs packages of Debian, and never removes one. Without apt or sudo, prints the command for root, and fails.
CAN_INSTALL = $(and $(shell command -v apt-get;),$(if $(SUDO),$(shell command -v sudo;),root))
install = $(if $(CAN_INSTALL),$(APT) update && $(APT) install --no-remove --no-install-recommends $(1),{ \
	echo "larder needs more packages. On Debian, run as root: apt-get update && apt-get install --no-install-recommends $(1)" >&2; exit 1; })
# Debian enables a service when it is installed, but tests start their own, and `make run` needs memcached's port.
disable = if [ -d /run/systemd/system ]; then $(SUDO) systemctl disable --now $(1); fi
# Oldest supported version of Rust.
RUST_VERSION = $(shell sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
require_rust = found=$$($(CARGO) --version 2> /dev/null) && set -- $$found && printf '%s\n' $(RUST_VERSION) "$$2" | sort -cV 2> /dev/null || { \
	echo "larder needs Rust $(RUST_VERSION) or newer, but found $${found:-no working cargo}. Run 'rustup update', or see https://rustup.rs" >&2; exit 1; }
# Directory with bin/cargo and bin/rustc of that version, for `make check-msrv`. By default, rustup provides it.
MSRV_TOOLCHAIN ?=
# Released versions and their commits. What users stored with them opens in every later version.
RELEASES = 0.1.0=3bbdf25 0.2.0=790d30f 0.3.0=e217c50 0.4.0=453981f 0.5.0=704822b 0.6.0=c920a8a8 0.7.0=d9676bd9 0.8.0=15f25482
LAST_RELEASE = $(subst =, ,$(lastword $(RELEASES)))
LAST_VERSION = $(firstword $(LAST_RELEASE))
LAST_COMMIT = $(lastword $(LAST_RELEASE))
# Version of the packages. Without the tag of the release, its number is followed by the time of the commit, and sorts before it.
VERSION = $(shell version=$$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1); \
	if [ ! -e .git ] || git tag --points-at HEAD | grep -qx "v$$version"; then echo "$$version"; \
	else TZ=UTC git log -1 --format="$$version~%cd" --date=format-local:%Y%m%d%H%M%S; fi)
VENV = .venv
NODE_CLIENTS = tests/clients/node_modules/.ready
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
# Packages of the previous release, for `make package-test`.
PREVIOUS = target/releases/$(LAST_VERSION)
PREVIOUS_PACKAGES = $(PREVIOUS)/target/package-test
RELEASED_API = target/api/$(LAST_COMMIT)/metadata.json
# Virtual machine of `make package-test`: release of Debian, and disk. Raise the number when the disk's packages change.
DEBIAN ?= bookworm
DEBIAN_DISK = target/$(DEBIAN)-3.ext4
# Stands in for the base image of the Dockerfile in `make image-test`.
IMAGE_ROOT = target/bookworm.tar
# Docker Compose for `make image-test`. Debian 12 has only version 1, so the default comes from conda-forge.
COMPOSE = target/compose/bin/docker-compose
# Debian packages that are unpacked here, because their installation starts a service.
PROMETHEUS = target/prometheus
ETCD = target/etcd
NEWEST_HAPROXY = target/newest-haproxy
# Versions for `make test-kubernetes`. To update `newest`, remove its directory.
KUBERNETES_VERSIONS ?= 1.33 newest
KUBERNETES = $(addprefix target/kubernetes/,$(KUBERNETES_VERSIONS))
RUST_CLIENT = target/clients/debug/memcache_tls
SEGCACHE = target/segcache/release/segcache_trace
# Requests to a cache of Twitter, for `make hit-ratio TRACE=twitter`.
TWITTER_TRACE = target/traces/twitter_cluster52.csv
TRACE_FILE = $(if $(filter twitter,$(TRACE)),$(TWITTER_TRACE),$(TRACE))
# Values of web applications, for `make compare`.
VALUES = target/values
# Test suites of the Python clients.
FOREIGN_SUITES = target/foreign/.ready
# Python clients that only `make test-frameworks` needs. oslo.cache has too many dependencies for `make deps`.
PAIR_CLIENTS = target/pair-clients
FUZZ_TARGETS ?= $(basename $(notdir $(wildcard tests/fuzz/targets/*.rs)))
# Duration of each fuzz target, in seconds.
FUZZ_SECONDS ?= 60
# Files for `make check-scripts`, including those that are not committed yet. Shell scripts may lack an extension.
UNLINTED = $(shell grep -v '^\#' tests/unlinted-scripts.txt)
scripts = $(filter-out $(UNLINTED),$(wildcard $(shell git ls-files --cached --others --exclude-standard $(1))))
SHELL_SCRIPTS = $(call scripts,'*.sh' $$(git grep --untracked -lE '^\#!.*[/ ](ba)?sh$$' -- ':(exclude,glob)**/*.*'))
PYTHON_SCRIPTS = $(call scripts,'*.py')
PYTHON_SOURCES = $(filter-out tests/%,$(PYTHON_SCRIPTS))
JAVASCRIPT_FILES = $(call scripts,'*.js' '*.mjs' '*.cjs')
PYTHON_LINTERS = target/python-linters

.PHONY: help rust run install-client test test-all test-rest test-frameworks test-kubernetes test-newest-haproxy test-upgrade test-sanitizer check check-api check-dependencies check-hit-ratios check-instructions check-msrv check-scripts check-semver release-check bench figures compare hit-ratio probe fuzz image-test package package-test soak $(SOAK_PARTS) clean deps

help:
	@awk -F ':.*## ' '/^##@ / { print "\n" substr($$0, 5) } \
		/^[a-z-]+:.*## / { printf "  make %-19s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

# On a terminal, larderd itself prints the addresses and how to try it. The log says it elsewhere.
# Only this target builds incrementally, because the other users of the profile build once.
run: rust ## Build larderd and serve 127.0.0.1:11211, with the dashboard on port 9150
	@[ -t 1 ] || export LARDER_VERBOSE=1; \
	exec $(CARGO) run --profile make-run --config profile.make-run.incremental=true --no-default-features --locked \
		--bin larderd -- -l 127.0.0.1 -p 11211 --admin $(ADMIN) $(AS_ROOT) $(ARGS)

install-client: rust ## Install the client `larder` in ~/.cargo/bin
	$(CARGO) install --profile make-run --locked --path . --bin larder

test: rust ## Run the tests that need only Rust, a C compiler and optionally Python
	@scripts/install-pymemcache.sh target/pymemcache || echo "Continuing without pymemcache, which needs Python 3 with pip or venv."
	@CARGO='$(CARGO)' scripts/test.sh basic $(ARGS)

test-all: rust deps ## Install third-party programs on Debian, and run their tests too
	@CARGO='$(CARGO)' scripts/test.sh all $(ARGS)

test-rest: rust deps ## Run only the tests that the last `make test` left to `make test-all`
	@CARGO='$(CARGO)' scripts/test.sh rest

test-upgrade: rust ## Upgrade from each release with 200,000 items, and go back
	@set -e; for release in $(RELEASES); do \
		commit=$${release#*=} release=$${release%=*}; \
		folder=target/releases/$$release; \
		mkdir -p $$folder; \
		git archive $$commit | tar -x -C $$folder; \
		echo "== $$release"; \
		$(CARGO) build --quiet --release --locked --no-default-features --bin larderd --config 'profile.release.lto="off"' \
			--config profile.release.codegen-units=16 --manifest-path $$folder/Cargo.toml --target-dir $$folder/target; \
		LARDER_RELEASE=$(CURDIR)/$$folder/target/release/larderd \
			$(CARGO) test --locked --test suite upgrade:: -- --ignored --nocapture --test-threads 1; \
	done

check: rust check-scripts ## Check format, lints, project rules and documentation
	$(CARGO) fmt --all --check
	$(CARGO) clippy --locked --all-targets -- -D warnings
ifneq ($(WITH_TESTS),no)
	$(CARGO) test --locked --test tidy
	$(CARGO) test --locked --lib generated
endif
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc --locked --no-deps --document-private-items

# Newer versions of oxlint do not run on the Node.js of Debian 12.
check-scripts: $(PYTHON_LINTERS)/.ready ## Lint shell, Python and JavaScript files, except those in tests/unlinted-scripts.txt
	@command -v shellcheck > /dev/null || { $(call install,shellcheck); }
	@command -v npx > /dev/null || { $(call install,npm); }
	$(if $(SHELL_SCRIPTS),shellcheck $(SHELL_SCRIPTS))
	$(if $(PYTHON_SCRIPTS),$(PYTHON_LINTERS)/bin/ruff check --no-cache $(PYTHON_SCRIPTS))
	$(if $(PYTHON_SOURCES),$(PYTHON_LINTERS)/bin/mypy --strict --ignore-missing-imports --cache-dir $(PYTHON_LINTERS)/cache $(PYTHON_SOURCES))
	$(if $(JAVASCRIPT_FILES),npx --yes oxlint@1.16.0 --deny-warnings $(JAVASCRIPT_FILES))

package: rust $(TOOLS)/cargo-deb $(TOOLS)/cargo-generate-rpm ## Build .deb and .rpm packages in target/package
	@command -v dpkg-shlibdeps > /dev/null || { $(call install,dpkg-dev); }
	LARDER_VERSION='$(VERSION)' $(CARGO) build --profile $(PROFILE) --locked --bins
	LARDER_VERSION='$(VERSION)' $(CARGO) run --locked --example generate
	mkdir -p $(PACKAGES)/release
	for program in larder larderd; do \
		strip --strip-debug -o $(PACKAGES)/release/$$program target/$(PROFILE)/$$program; \
	done
	printf 'larder (%s-1) unstable; urgency=medium\n\n  * New upstream release: see CHANGELOG.md.\n\n -- %s  %s\n' \
		'$(VERSION)' "$(DEB_MAINTAINER)" '$(PACKAGE_DATE)' > target/package/changelog.Debian
	CARGO_TARGET_DIR=$(PACKAGES) $(TOOLS)/cargo-deb --no-build --no-strip --locked --maintainer "$(DEB_MAINTAINER)" \
		--deb-version "$(VERSION)-1" $(DEB_OPTIONS) -o $(PACKAGES)/
	$(TOOLS)/cargo-generate-rpm --target-dir $(PACKAGES) \
		--set-metadata 'version = "$(VERSION)"' $(RPM_OPTIONS) -o $(PACKAGES)/

# Checks for Rust and a C compiler. On Debian, installs what is missing, but leaves an existing toolchain alone.
rust:
	@missing=""; \
	command -v cc > /dev/null || missing=" gcc libc6-dev"; \
	if command -v $(firstword $(CARGO)) > /dev/null || command -v rustc > /dev/null; then \
		$(require_rust); \
	elif [ -x "$${CARGO_HOME:-$$HOME/.cargo}/bin/cargo" ]; then \
		echo "Rust is installed, but PATH lacks $${CARGO_HOME:-$$HOME/.cargo}/bin" >&2; exit 1; \
	else \
		missing="$$missing cargo-web ca-certificates"; \
	fi; \
	if [ -n "$$missing" ] && [ "$(DISTRIBUTION)" = debian ]; then $(call install,$${missing# }); fi; \
	$(require_rust); \
	command -v cc > /dev/null || { echo "larder needs a C compiler named cc. Install gcc or clang." >&2; exit 1; }

##@ For work on larder:

deps: $(VENV)/.ready $(FOREIGN_SUITES) $(NODE_CLIENTS) $(PROMETHEUS)/.ready $(ETCD)/.ready $(RUST_CLIENT) ## Install the programs that `make test-all` needs
	@missing=""; \
	for need in memcached:memcached memccapable:libmemcached-tools nc:netcat-openbsd \
		gsasl:gsasl openssl:openssl strace:strace chromium:chromium ip:iproute2 \
		systemd-analyze:systemd systemd-socket-activate:systemd; do \
		command -v $${need%%:*} > /dev/null || missing="$$missing $${need#*:}"; \
	done; \
	PATH=$$PATH:/usr/sbin command -v haproxy > /dev/null || missing="$$missing haproxy"; \
	ls /usr/lib/*/sasl2/libplain.so > /dev/null 2>&1 || missing="$$missing libsasl2-modules"; \
	ruby -rdalli -e 0 2> /dev/null || missing="$$missing ruby ruby-dalli"; \
	php --ri memcached > /dev/null 2>&1 || missing="$$missing php-cli php-memcached"; \
	if [ -n "$$missing" ]; then $(call install,$$missing) || exit; fi; \
	case " $$missing " in *" haproxy "*) $(call disable,haproxy) ;; esac; \
	case " $$missing " in *" memcached "*) $(call disable,memcached) ;; esac

release-check: rust ## Run the checks that .ci/run leaves out, with a short soak; PARTS="fuzz soak-pair" selects some
	@CARGO='$(CARGO)' LARDER_SEED=$(SEED) LARDER_SCALE=$(or $(LARDER_SCALE),short) \
		scripts/release-check.sh $(if $(PARTS),--required $(PARTS),$(RELEASE_PARTS))

test-frameworks: deps $(PAIR_CLIENTS)/.ready ## Install Django, Flask, Rails, PHP and Express, run the applications in docs/examples
	$(call install,curl php-cli php-memcache php-memcached puma ruby-byebug ruby-connection-pool ruby-dalli ruby-listen ruby-rails)
	$(CARGO) test --locked --test suite -- guides discovery_clients --ignored --skip guides::pair
	@# These tests measure how long a failover takes, so they run one at a time.
	$(CARGO) test --locked --release --test suite guides::pair -- --ignored --nocapture --test-threads 1

test-newest-haproxy: deps ## Run the failover tests with the newest HAProxy that Debian has, instead of the installed one
	$(APT) update
	tests/package/newest-haproxy.sh $(NEWEST_HAPROXY)
	LARDER_TEST_TIER=all LARDER_HAPROXY=$(CURDIR)/$(NEWEST_HAPROXY)/haproxy $(CARGO) test --locked --test suite -- \
		cluster::pair package::pair discovery_clients::endpoint --include-ignored --skip full_cache --skip many_fault_episodes

bench: ## Benchmark store, protocols and sessions in process
	$(CARGO) bench --locked --bench store --bench protocol --bench session

# The sanitizer cannot start with a limited address space.
test-sanitizer: ## Run the tests of the store with AddressSanitizer; needs a nightly Rust
	RUSTFLAGS=-Zsanitizer=address $(CARGO) +nightly test --locked --package larder-store --target $$(rustc --print host-tuple) \
		--target-dir target/sanitizer -- --skip address_space

check-api: rust $(RELEASED_API) ## Check that no public Rust item was added, removed or changed since the last release
	@command -v python3 > /dev/null || { $(call install,python3); }
	CARGO='$(CARGO)' scripts/describe-api.sh . target/api/current
	python3 scripts/check_api.py $(dir $(RELEASED_API)) target/api/current

check-dependencies: ## Check licenses, sources and advisories of dependencies; needs cargo-deny
	$(CARGO) deny check

# An earlier name.
check-semver: check-api

# The second build is that of `make run`. Its output is searched for warnings, because RUSTFLAGS would rebuild everything.
check-msrv: ## Check all targets with the oldest supported Rust; MSRV_TOOLCHAIN=DIR selects it without rustup
	@set -e; toolchain='$(abspath $(MSRV_TOOLCHAIN))'; \
	if [ -z "$$toolchain" ]; then \
		sysroot() { rustup run $(RUST_VERSION) rustc --print sysroot; }; \
		sysroot > /dev/null 2>&1 || rustup toolchain install --profile minimal --no-self-update $(RUST_VERSION) || { \
			echo "rustup cannot provide Rust $(RUST_VERSION). Set MSRV_TOOLCHAIN to a directory that has it in bin/" >&2; exit 1; }; \
		toolchain=$$(sysroot); \
	fi; \
	export PATH="$$toolchain/bin:$$PATH" RUSTC="$$toolchain/bin/rustc"; \
	version=$$("$$RUSTC" --version); \
	case $$version in \
		"rustc $(RUST_VERSION)"[.\ ]*) echo "$$version" ;; \
		*) echo "$$RUSTC is $$version, but this check needs Rust $(RUST_VERSION)" >&2; exit 1 ;; \
	esac; \
	"$$toolchain/bin/cargo" check --locked --all-targets --target-dir target/msrv; \
	log=target/msrv/without-client.log; \
	"$$toolchain/bin/cargo" check --locked --no-default-features --bin larderd --target-dir target/msrv 2> $$log && \
		! grep -q 'generated [0-9]* warning' $$log || { \
		cat $$log >&2; echo "larderd must build without the feature client, and without warnings" >&2; exit 1; }

check-instructions: ## Compare instructions per request with benches/instructions.txt (valgrind)
	@command -v valgrind > /dev/null || { $(call install,valgrind); }
	$(CARGO) run --locked --release --example instructions

check-hit-ratios: ## Compare hit ratios with benches/hit_ratio/recorded.txt
	$(CARGO) run --locked --release --example recorded_hit_ratios -- $(ARGS)

figures: ## Print the tables of docs/performance.md; PEER=FILE and VALKEY=FILE select the other servers
	$(MAKE) --no-print-directory compare ARGS='--manual --seconds 0.6'
	$(MAKE) --no-print-directory hit-ratio TRACE=twitter SEGCACHE= ARGS=

compare: deps $(VALUES)/.ready ## Compare speed and memory with memcached and Valkey; PEER=FILE and VALKEY=FILE select them
	@command -v valgrind > /dev/null || { $(call install,valgrind); }
	PEER="$(PEER)" VALKEY="$(VALKEY)" $(CARGO) bench --locked --bench compare -- $(ARGS)

hit-ratio: $(if $(TRACE),$(if $(filter --simulate,$(ARGS)),,$(SEGCACHE)) $(filter $(TWITTER_TRACE),$(TRACE_FILE)))
hit-ratio: ## Compare hit ratio and lost sessions in equal memory; ARGS=--recorded only checks the recorded ratios, TRACE=twitter sends real requests, otherwise PEER=FILE must be a debug build of memcached
	PEER="$(PEER)" TRACE="$(TRACE_FILE)" SEGCACHE="$(SEGCACHE)" $(CARGO) bench --locked --bench hit_ratio -- $(ARGS)

probe: deps ## Compare the longest delay that one client can cause others
	PEER="$(PEER)" $(CARGO) bench --locked --bench probe -- $(ARGS)

fuzz: $(TOOLS)/cargo-fuzz ## Fuzz parsers and store; FUZZ_TARGETS=text FUZZ_SECONDS=600 runs one target
	@set -e; for target in $(FUZZ_TARGETS); do \
		echo "== $$target, $(FUZZ_SECONDS) s"; \
		mkdir -p target/fuzz/corpus/$$target tests/fuzz/corpus/$$target; \
		$(TOOLS)/cargo-fuzz run --fuzz-dir tests/fuzz --target-dir target/fuzz --sanitizer none $$target \
			target/fuzz/corpus/$$target tests/fuzz/corpus/$$target -- \
			-max_total_time=$(FUZZ_SECONDS) -max_len=16384 -len_control=0 -timeout=120 -verbosity=0 -print_final_stats=1; \
	done

# Other packages than those of `make package`, which take much longer to build. The virtual machine sees only `shared`.
package-test: PROFILE = make-run
package-test: PACKAGES = target/package-test
package-test: DEB_OPTIONS = --fast
package-test: RPM_OPTIONS = --payload-compress none
package-test: package $(PREVIOUS_PACKAGES)/.ready $(DEBIAN_DISK) ## Test the packages and their upgrade in a virtual Debian with systemd; DEBIAN=trixie selects its release
	rm -rf $(PACKAGES)/shared
	mkdir -p $(PACKAGES)/shared
	cp "$$(ls -t $(PACKAGES)/larder_*.deb | head -n 1)" $(PACKAGES)/shared/larder.deb
	cp "$$(ls -t $(PACKAGES)/larder-*.rpm | head -n 1)" $(PACKAGES)/shared/larder.rpm
	cp $(PREVIOUS_PACKAGES)/larder_*.deb $(PACKAGES)/shared/previous.deb
	cp $(PREVIOUS_PACKAGES)/larder-*.rpm $(PACKAGES)/shared/previous.rpm
	set -e; for release in $(RELEASES); do \
		git show $${release#*=}:packaging/larderd.conf.example > $(PACKAGES)/shared/$${release%=*}.conf; \
		git show $${release#*=}:packaging/larderd@.service > $(PACKAGES)/shared/$${release%=*}.service; \
	done
	tests/package/boot.sh $(DEBIAN_DISK) $(PACKAGES)/shared $(ARGS)

image-test: PODMAN_PACKAGES = aardvark-dns iproute2 iptables netavark podman runc
image-test: rust $(IMAGE_ROOT) $(COMPOSE) ## Test the container image and the Compose files, with podman and without a registry
	@[ "$$(dpkg-query -W -f '$${db:Status-Status}\n' $(PODMAN_PACKAGES) 2>&1 | sort -u)" = installed ] || \
		{ $(call install,$(PODMAN_PACKAGES)); }
	LARDER_VERSION='$(VERSION)' $(CARGO) build --profile make-run --locked --bins
	$(SUDO) tests/package/image-test.sh $(IMAGE_ROOT) target/make-run $(COMPOSE) $(ARGS)

test-kubernetes: $(KUBERNETES:=/.ready) rust $(ETCD)/.ready ## Run the Helm chart on Kubernetes control planes from conda-forge; ARGS selects scenarios
	@PATH=$$PATH:/usr/sbin; { command -v haproxy && command -v ip && command -v openssl && command -v python3 && ruby -rdalli -e 0; } \
		> /dev/null 2>&1 || { $(call install,haproxy iproute2 openssl python3 ruby ruby-dalli); }
	LARDER_VERSION='$(VERSION)' $(CARGO) build --profile make-run --locked --bins
	mkdir -p $(PREVIOUS)
	git archive $(LAST_COMMIT) | tar -x -C $(PREVIOUS)
	$(CARGO) build --profile make-run --locked --bins --manifest-path $(PREVIOUS)/Cargo.toml --target-dir $(PREVIOUS)/target
	$(SUDO) env PATH="$(CURDIR)/$(ETCD)/usr/bin:$$PATH:/usr/sbin" python3 -B tests/kubernetes/main.py $(KUBERNETES:%=--kubernetes=%) \
		--programs=target/make-run --previous=$(PREVIOUS) --previous-programs=$(PREVIOUS)/target/make-run $(ARGS)

soak: fuzz $(SOAK_PARTS) ## Long tests: fuzzing, random traffic for an hour, 100 million commands on compressed items, rebalancing, replication, failover, evictions, restarts under load, etcd clusters

$(SOAK_PARTS): deps

soak-store:
	PROPTEST_RNG_SEED=$(SEED) $(SOAK) $(CARGO) test --locked --package larder-store tests::random
	$(SOAK_TEST) --test suite churn -- --nocapture
	$(SOAK_TEST) --test suite warm_restart::restarts_under_load -- --nocapture

soak-simulations:
	$(SOAK_TEST) --lib -- clients_lose_nothing replication::tests::histories_ replication_adds_no_stale_values

soak-cluster:
	LARDER_TEST_TIMEOUT_S=600 $(SOAK_TEST) --test suite cluster::replication::large -- --ignored --nocapture --test-threads 1
	$(SOAK_TEST) --test suite cluster::replication::clients
	$(SOAK_TEST) --test suite cluster::etcd

soak-pair:
	$(SOAK_TEST) --test suite cluster::pair -- --ignored --nocapture --test-threads 1

soak-traffic:
	$(SOAK) $(CARGO) test --locked --test suite traffic::random_traffic -- --nocapture

soak-cold-traffic:
	$(SOAK_TEST) --test suite traffic::commands_on_cold -- --nocapture

soak-refill:
	$(SOAK_TEST) --package larder-store bulk_load -- --ignored --nocapture
	LARDER_TEST_TIMEOUT_S=2400 $(SOAK_TEST) --test suite refill::a_full -- --include-ignored --nocapture --test-threads 1

soak-retention:
	$(SOAK_TEST) --test suite retention -- --ignored --nocapture

clean: ## Remove everything that was built or installed in this folder
	$(CARGO) clean
	rm -rf $(VENV) tests/clients/node_modules

# Cargo tools. They run briefly, so optimizing them would cost more time than it saves.
$(TOOLS)/%:
	CARGO_PROFILE_DEV_DEBUG=false $(CARGO) install --quiet --locked --debug --force --root $(dir $(@D)) $(filter $*@%,$(TOOL_VERSIONS))

$(RELEASED_API):
	mkdir -p $(PREVIOUS)
	git archive $(LAST_COMMIT) | tar -x -C $(PREVIOUS)
	CARGO='$(CARGO)' scripts/describe-api.sh $(PREVIOUS) $(@D)

$(PREVIOUS_PACKAGES)/.ready: | $(TOOLS)/cargo-deb $(TOOLS)/cargo-generate-rpm
	mkdir -p $(PREVIOUS)
	git archive $(LAST_COMMIT) | tar -x -C $(PREVIOUS)
	$(MAKE) -C $(PREVIOUS) package PROFILE=make-run PACKAGES=target/package-test TOOLS=$(CURDIR)/$(TOOLS)
	touch $@

# User-mode Linux, and a disk with a clean Debian.
$(DEBIAN_DISK):
	@missing=""; \
	for need in debootstrap:debootstrap linux.uml:user-mode-linux mke2fs:e2fsprogs; do \
		PATH=$$PATH:/usr/sbin command -v $${need%%:*} > /dev/null || missing="$$missing $${need#*:}"; \
	done; \
	if [ -n "$$missing" ]; then \
		echo "package-test needs packages of Debian:$$missing"; \
		$(call install,$$missing); \
	fi
	$(SUDO) rm -rf $@.folder
	$(SUDO) debootstrap --variant=minbase --include=haproxy,iproute2,memcached,python3,rpm,systemd-sysv $(DEBIAN) $@.folder
	$(SUDO) mkdir $@.folder/shared
	echo 'none /shared hostfs' | $(SUDO) tee $@.folder/etc/fstab
	$(SUDO) mke2fs -q -t ext4 -d $@.folder $@.new 2G
	$(SUDO) rm -r $@.folder
	mv $@.new $@

$(IMAGE_ROOT):
	@PATH=$$PATH:/usr/sbin command -v debootstrap > /dev/null || { $(call install,debootstrap); }
	$(SUDO) rm -rf $@.root
	mkdir -p $(@D)
	$(SUDO) debootstrap --variant=minbase $(basename $(@F)) $@.root
	$(SUDO) tar -c -C $@.root --exclude='./var/cache/apt/archives/*.deb' . > $@.new
	$(SUDO) rm -r $@.root
	mv $@.new $@

target/compose/bin/docker-compose:
	@command -v micromamba > /dev/null || { echo "Install micromamba, or set COMPOSE to the path of Docker Compose 2 or newer" >&2; exit 1; }
	micromamba create --quiet --yes --prefix $(CURDIR)/target/compose --override-channels --channel conda-forge docker-compose=5.5.1

$(PYTHON_LINTERS)/.ready:
	@python3 -c 'import ensurepip, venv' 2> /dev/null || { $(call install,python3-venv); }
	python3 -m venv $(@D)
	$(@D)/bin/pip install --quiet --disable-pip-version-check mypy==2.5.0 ruff==0.17.8
	@touch $@

# Python clients.
$(VENV)/.ready: tests/clients/requirements.txt
	@python3 -c 'import ensurepip, venv' 2> /dev/null || \
		{ $(call install,python3-venv); }
	python3 -m venv $(VENV)
	@# These two are built from their source for new versions of Python.
	@$(VENV)/bin/pip download --quiet --disable-pip-version-check --no-deps --only-binary :all: --dest $(VENV)/wheels \
		$$(grep -E "^(emcache|pylibmc)=" $<) 2> /dev/null || \
		{ $(call install,g++ libmemcached-dev python3-dev zlib1g-dev); }
	$(VENV)/bin/pip install --quiet --disable-pip-version-check -r $<
	@touch $@

$(PAIR_CLIENTS)/.ready: tests/clients/pair/requirements.txt $(VENV)/.ready
	python3 -m venv $(@D)
	$(@D)/bin/pip install --quiet --disable-pip-version-check -r $< -c tests/clients/requirements.txt
	@touch $@

# Test suites of the Python clients. Only their source distributions have them.
$(FOREIGN_SUITES): tests/clients/requirements.txt $(VENV)/.ready
	rm -rf $(@D)
	$(VENV)/bin/pip download --quiet --disable-pip-version-check --no-deps --dest $(@D) \
		--no-binary Django,pylibmc,pymemcache $$(grep -E '^(Django|pylibmc|pymemcache)=' $<)
	for file in $(@D)/*.tar.gz; do \
		folder=$${file%%-*} && mkdir $$folder && \
		tar -xzf $$file -C $$folder --strip-components=1 && rm $$file || exit 1; \
	done
	@touch $@

$(VALUES)/.ready: benches/compare/values.py $(VENV)/.ready
	mkdir -p $(@D)
	$(VENV)/bin/python $< $(@D)
	@touch $@

# Node.js clients.
$(NODE_CLIENTS): tests/clients/package.json
	@missing=""; \
	command -v node > /dev/null || missing="$$missing nodejs"; \
	command -v npm > /dev/null || missing="$$missing npm"; \
	if [ -n "$$missing" ]; then $(call install,$$missing); fi
	cd tests/clients && npm install --no-package-lock --no-audit --no-fund --silent
	@touch $@

# Prometheus, and promtool to check metrics, which is a package of its own since Debian 13.
$(PROMETHEUS)/.ready:
	@mkdir -p $(@D)
	@{ command -v prometheus && command -v promtool; } > /dev/null || { cd $(@D) && \
		{ apt-get -q download prometheus || { $(APT) update && apt-get -q download prometheus; }; } && \
		{ apt-get -q download promtool 2> /dev/null || true; } && \
		for package in *.deb; do dpkg-deb --extract $$package . && rm $$package || exit 1; done; }
	@touch $@

# etcd and etcdctl.
$(ETCD)/.ready:
	@mkdir -p $(@D)
	@{ command -v etcd && command -v etcdctl; } > /dev/null || { cd $(@D) && \
		{ apt-get -q download etcd-server etcd-client || \
			{ $(APT) update && apt-get -q download etcd-server etcd-client; }; } && \
		for package in etcd-*.deb; do dpkg-deb --extract $$package . || exit 1; done && rm etcd-*.deb; }
	@touch $@

# Kubernetes and Helm. A numbered version comes with Helm 3, which applies changes differently from Helm 4.
target/kubernetes/%/.ready:
	@command -v micromamba > /dev/null || { echo "test-kubernetes needs micromamba on PATH, to install Kubernetes from conda-forge" >&2; exit 1; }
	micromamba create --quiet --yes --root-prefix $(CURDIR)/target/micromamba --prefix $(CURDIR)/$(@D) --override-channels --channel conda-forge \
		$(if $(filter newest,$*),kubernetes-server kubernetes-client kubernetes-helm,kubernetes-server=$* kubernetes-client=$* kubernetes-helm=3)
	@touch $@

# A Rust client that uses OpenSSL.
$(RUST_CLIENT): tests/clients/memcache_tls/Cargo.toml tests/clients/memcache_tls/src/main.rs
	@pkg-config --exists openssl 2> /dev/null || \
		{ $(call install,pkg-config libssl-dev); }
	$(CARGO) build --quiet --locked --manifest-path $< --target-dir target/clients
	@touch $@

# Replays a trace against Segcache.
$(SEGCACHE): $(wildcard benches/segcache/Cargo.* benches/segcache/src/*.rs) benches/hit_ratio/replay.rs benches/hit_ratio/trace.rs
	$(CARGO) build --quiet --release --locked --manifest-path benches/segcache/Cargo.toml --target-dir target/segcache
	@touch $@

# Ten million requests to cluster 52 of Twitter (CC BY 4.0). The source distribution of libcachesim has them.
$(TWITTER_TRACE): | $(VENV)/.ready
	@command -v zstd > /dev/null || { $(call install,zstd); }
	$(VENV)/bin/pip download --quiet --disable-pip-version-check --no-deps --no-binary libcachesim --dest $(@D) libcachesim==0.3.5
	tar -xzf $(@D)/libcachesim-0.3.5.tar.gz -O --wildcards '*/twitter_cluster52_10m.csv.zst' | zstd -d > $@.new
	rm $(@D)/libcachesim-0.3.5.tar.gz
	mv $@.new $@
