# The third-party programs and client libraries that the tests run. Included by the Makefile.

VENV = .venv
NODE_CLIENTS = tests/clients/node_modules/.ready
# Debian packages that are unpacked here, because their installation starts a service.
PROMETHEUS = target/prometheus
ETCD = target/etcd
RUST_CLIENT = target/clients/debug/memcache_tls
# Test suites of the Python clients.
FOREIGN_SUITES = target/foreign/.ready
# Python clients that only `make test-frameworks` needs. oslo.cache has too many dependencies for `make deps`.
PAIR_CLIENTS = target/pair-clients

.PHONY: deps

##@ For work on larder:

deps: $(VENV)/.ready $(FOREIGN_SUITES) $(NODE_CLIENTS) $(PROMETHEUS)/.ready $(ETCD)/.ready $(RUST_CLIENT) ## Install the programs that `make test-all` needs
	@$(INSTALL) test-programs

# Python clients.
$(VENV)/.ready: tests/clients/requirements.txt
	@$(INSTALL) python3-venv
	python3 -m venv $(VENV)
	@# These two are built from their source for new versions of Python.
	@$(VENV)/bin/pip download --quiet --disable-pip-version-check --no-deps --only-binary :all: --dest $(VENV)/wheels \
		$$(grep -E "^(emcache|pylibmc)=" $<) 2> /dev/null || \
		$(INSTALL) python-compilers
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

# Node.js clients.
$(NODE_CLIENTS): tests/clients/package.json
	@$(INSTALL) nodejs
	cd tests/clients && npm install --no-package-lock --no-audit --no-fund --silent
	@touch $@

# Prometheus, and promtool to check metrics, which is a package of its own since Debian 13.
$(PROMETHEUS)/.ready:
	@mkdir -p $(@D)
	@{ command -v prometheus && command -v promtool; } > /dev/null || { cd $(@D) && \
		{ apt-get -q download prometheus || { $(INSTALL) package-lists && apt-get -q download prometheus; }; } && \
		{ apt-get -q download promtool 2> /dev/null || true; } && \
		for package in *.deb; do dpkg-deb --extract $$package . && rm $$package || exit 1; done; }
	@touch $@

# etcd and etcdctl.
$(ETCD)/.ready:
	@mkdir -p $(@D)
	@{ command -v etcd && command -v etcdctl; } > /dev/null || { cd $(@D) && \
		{ apt-get -q download etcd-server etcd-client || \
			{ $(INSTALL) package-lists && apt-get -q download etcd-server etcd-client; }; } && \
		for package in etcd-*.deb; do dpkg-deb --extract $$package . || exit 1; done && rm etcd-*.deb; }
	@touch $@

# A Rust client that uses OpenSSL.
$(RUST_CLIENT): tests/clients/memcache_tls/Cargo.toml tests/clients/memcache_tls/src/main.rs
	@$(INSTALL) libssl-dev
	$(CARGO) build --quiet --locked --manifest-path $< --target-dir target/clients
	@touch $@
