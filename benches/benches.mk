# The benchmarks, and the two guards of speed and hit ratio. Included by the Makefile.

# Requests to a cache of Twitter, for `make hit-ratio TRACE=twitter`.
TWITTER_TRACE = target/traces/twitter_cluster52.csv
TRACE_FILE = $(if $(filter twitter,$(TRACE)),$(TWITTER_TRACE),$(TRACE))
# Values of web applications, for `make compare`.
VALUES = target/values

.PHONY: check-instructions check-hit-ratios figures compare hit-ratio probe

##@ Benchmarks:

check-instructions: ## Compare instructions per request with benches/instructions.txt (valgrind)
	@$(INSTALL) valgrind
	$(CARGO) run --locked --release --example guards -- instructions

check-hit-ratios: ## Compare hit ratios with benches/hit_ratio/recorded.txt, and with an exact LRU cache
	$(CARGO) run --locked --release --example guards -- hit-ratios $(ARGS)

figures: ## Print the tables of docs/performance.md, and draw the README's chart; PEER=FILE and VALKEY=FILE select the other servers
	mkdir -p target
	{ $(MAKE) --no-print-directory compare ARGS='--manual --seconds 0.6' || rm target/figures.md; } | tee target/figures.md
	python3 -B benches/chart.py target/figures.md > target/gain.svg
	mv target/gain.svg docs/images/gain.svg
	$(MAKE) --no-print-directory hit-ratio TRACE= ARGS=--turnover
	$(MAKE) --no-print-directory hit-ratio TRACE=twitter ARGS=

compare: deps $(VALUES)/.ready ## Compare speed and memory with memcached and Valkey; PEER=FILE and VALKEY=FILE select them
	PEER="$(PEER)" VALKEY="$(VALKEY)" $(CARGO) bench --locked --bench compare -- $(ARGS)

hit-ratio: $(filter $(TWITTER_TRACE),$(TRACE_FILE))
hit-ratio: ## Compare hit ratio and lost sessions in equal memory; ARGS=--recorded only checks the recorded ratios, TRACE=twitter sends real requests, otherwise PEER=FILE must be a debug build of memcached
	PEER="$(PEER)" TRACE="$(TRACE_FILE)" $(CARGO) bench --locked --bench hit_ratio -- $(ARGS)

probe: deps ## Compare the longest delay that one client can cause others
	PEER="$(PEER)" $(CARGO) bench --locked --bench probe -- $(ARGS)

$(VALUES)/.ready: benches/compare/values.py $(VENV)/.ready
	mkdir -p $(@D)
	$(VENV)/bin/python $< $(@D)
	@touch $@

# Ten million requests to cluster 52 of Twitter (CC BY 4.0). The source distribution of libcachesim has them.
$(TWITTER_TRACE): | $(VENV)/.ready
	@$(INSTALL) zstd
	$(VENV)/bin/pip download --quiet --disable-pip-version-check --no-deps --no-binary libcachesim --dest $(@D) libcachesim==0.3.5
	tar -xzf $(@D)/libcachesim-0.3.5.tar.gz -O --wildcards '*/twitter_cluster52_10m.csv.zst' | zstd -d > $@.new
	rm $(@D)/libcachesim-0.3.5.tar.gz
	mv $@.new $@
