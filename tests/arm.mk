# The ARM part of the release check. Included by the Makefile.

.PHONY: test-arm

test-arm: rust ## Cross-build larderd for aarch64, and run transcripts, a full cache and the stored files under qemu-user
	@$(INSTALL) arm python3 python3-venv
	@scripts/install-pymemcache.sh target/pymemcache
	CARGO='$(CARGO)' tests/arm/build.sh
	CARGO='$(CARGO)' tests/arm/test.sh
