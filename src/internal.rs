//! What integration tests and benchmarks need beyond the released API. Anything here may change in any release.
//!
//! Only the feature `internal` compiles this module, and only this package's dev-dependency on itself enables that
//! feature. To give a test access to an item, keep the item `pub(crate)` and wrap it here in a public function or type.
