//! Settings that another setting cancels, parsed from `stats larder` and `stats sizing`.

use crate::named_enum::named_enum;
use crate::report::figures::Report;
use crate::report::units::count;

named_enum! {
    /// A setting that has no effect, although larderd accepts it.
    pub(crate) enum SettingConflict {
        PolicyWithoutEviction = "policy_without_eviction",
        S3FifoWithoutQueues = "s3fifo_without_queues",
        TemporaryTtlWithVolatileTtl = "temporary_ttl_with_volatile_ttl",
        GrowthFactorWithSlabSizes = "growth_factor_with_slab_sizes",
        CompressionWithFlash = "compression_with_flash",
    }
}

impl SettingConflict {
    /// Parses `setting_conflicts` in `stats larder`, skipping the names that a later release has added.
    pub(super) fn read(larder: &Report) -> Vec<Self> {
        let names = larder.word("setting_conflicts").split(',');
        let known = |name| Self::ALL.into_iter().find(|it| it.name() == name);
        names.filter_map(known).collect()
    }
}

/// Compression is configured, but disabled for small values because some users are limited to key prefixes.
#[derive(Clone, Debug, Default)]
pub(crate) struct CompressionBlock {
    /// Number of such users.
    pub(crate) users: u64,
    /// One of them. The server names it only to administrators.
    pub(crate) user: Option<String>,
    /// Number of items stored now.
    pub(crate) items: u64,
    /// Number of items that would fit into their memory with compression. `None` until there is an estimate.
    pub(crate) compressed_items: Option<u64>,
}

impl CompressionBlock {
    pub(crate) fn read(sizing: &Report) -> Option<Self> {
        let user = sizing.get("acl_prefix_user");
        Some(Self {
            users: sizing.get("acl_prefix_users")?.parse().ok()?,
            user: user.map(str::to_owned),
            items: sizing.number("acl_items"),
            compressed_items: sizing.word("acl_compressed_items").parse().ok(),
        })
    }

    /// Describes the cause and its cost in items.
    pub(crate) fn describe(&self) -> String {
        let who = match (&self.user, self.users) {
            (Some(user), 1) => format!("user `{user}` is"),
            (Some(user), users) => format!("{} users, such as `{user}`, are", count(users)),
            (None, 1) => "a user is".to_owned(),
            (None, users) => format!("{} users are", count(users)),
        };
        let items = count(self.items);
        let cost = match self.compressed_items {
            Some(compressed) if compressed > self.items => {
                let compressed = count(compressed);
                format!(
                    "with compression, the memory of these {items} items would hold {compressed}"
                )
            }
            Some(_) => "compressing them would gain nothing at present".to_owned(),
            None => "there is no estimate of the cost yet".to_owned(),
        };
        format!(
            "values of up to 3 KiB are not compressed, because {who} limited to key prefixes (~PREFIX*); {cost}"
        )
    }
}
