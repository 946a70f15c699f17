//! The causes of a miss. The store finds them, the stats count them, and the health checks explain them.

use larder_base::util::named_enum::named_enum;

named_enum! {
    /// Why a requested key was not in the store, with the name of its field in `stats traffic`.
    pub enum MissCause {
        Expired = "missed_expired",
        FlushAll = "missed_flush_all",
        FlushPrefix = "missed_flush_prefix",
        Evicted = "missed_evicted",
        Deleted = "missed_deleted",
        /// The key is not known to have been stored or requested before.
        NewKey = "missed_new",
        /// The key has missed at least 30 seconds before, and no client has stored it since.
        Unwritten = "missed_unwritten",
    }
}
