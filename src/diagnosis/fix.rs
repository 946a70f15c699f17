//! A fix: its text, and the settings that it changes, from which its cost follows.

use crate::cluster::replication::PairRole;
use crate::config::flags::cost::ChangeCost;
use crate::config::flags::{self, Setting};
use crate::util::named_enum::named_enum;

/// Like `format!`, but each `{}` stands for a [`FixSetting`] or another [`Fix`], whose settings the result keeps.
macro_rules! fix {
    ($text:literal $(, $part:expr)+ $(,)?) => {{
        let mut fix = $crate::diagnosis::fix::Fix::default();
        fix.text = format!($text $(, fix.include($part))+);
        fix
    }};
}

pub(super) use fix;

named_enum! {
    /// A setting that some fix changes, as the fix spells it. `tests/suite/incidents/fixes` applies the fixes.
    pub(crate) enum FixSetting {
        Advertise = "--advertise",
        Backlog = "-b",
        BufferLimit = "-o read_buf_mem_limit",
        Certificate = "-o ssl_chain_cert",
        Compress = "-o compress",
        ConnLimit = "-c",
        Copies = "--copies",
        Etcd = "--cluster-etcd",
        FlashItemSize = "-o ext_item_size",
        Grace = "--grace",
        GrowthFactor = "-f",
        IdleTimeout = "-o idle_timeout",
        ItemSize = "-I",
        Listen = "-l",
        LockMemory = "-k",
        LruPolicy = "--lru-policy",
        Memory = "-m",
        NoCas = "-C",
        NoCrawler = "-o no_lru_crawler",
        NoEvictions = "-M",
        NoFlushAll = "-F",
        NoMaintainer = "-o no_lru_maintainer",
        OpenFiles = "LimitNOFILE",
        SizeBias = "-o slab_automove_bias",
        SlabReassign = "-o slab_reassign",
        SlabSizes = "-o slab_sizes",
        TemporaryTtl = "-o temporary_ttl",
        Threads = "-t",
        Tls = "-Z",
        TlsMode = "--tls",
        UdpPort = "-U",
        UsersFile = "-Y",
        Wait = "--wait",
        WatcherBuffer = "-o watcher_logbuf_size",
    }
}

impl FixSetting {
    /// Returns `None` for the open file limit, which belongs to the systemd unit.
    fn option(self) -> Option<&'static Setting> {
        flags::all().find(|setting| match self.name().split_at(2) {
            ("--", name) => setting.name == name,
            ("-o", name) => setting.extended == Some(name.trim().trim_start_matches("no_")),
            (short, rest) => rest.is_empty() && setting.short == short.chars().last(),
        })
    }

    fn cost(self) -> ChangeCost {
        self.option()
            .map_or(ChangeCost::Restart, Setting::change_cost)
    }
}

/// What a fix achieves, where other checks have to know that.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Goal {
    StopEvictions,
    CorrectExpiry,
    ReleaseMemory,
    /// The peer with this role has just gone, as in any restart.
    AwaitPeer(PairRole),
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Fix {
    pub(crate) text: String,
    pub(crate) settings: Vec<FixSetting>,
    pub(super) goal: Option<Goal>,
}

impl From<String> for Fix {
    fn from(text: String) -> Self {
        Self {
            text,
            ..Self::default()
        }
    }
}

impl From<&str> for Fix {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl From<FixSetting> for Fix {
    fn from(setting: FixSetting) -> Self {
        Self {
            settings: vec![setting],
            ..setting.name().into()
        }
    }
}

impl Fix {
    pub(super) const fn with_goal(mut self, goal: Goal) -> Self {
        self.goal = Some(goal);
        self
    }

    /// Takes the settings of a part, and returns its text.
    pub(super) fn include(&mut self, part: impl Into<Self>) -> String {
        let part = part.into();
        self.settings.extend(part.settings);
        part.text
    }

    /// Says whether the fix needs a reload or a restart, and what that does to the items.
    pub(super) fn append_cost(&mut self, is_pair: bool) {
        let effect = match self.settings.iter().map(|it| it.cost()).max() {
            None => return,
            Some(ChangeCost::Reload) => {
                return self
                    .text
                    .push_str("; then `systemctl reload larderd`, which keeps all items");
            }
            Some(ChangeCost::RestartOfPeers) if is_pair => {
                "interrupts replication, so only keep-memory keeps the items; without it, the restart empties the cache"
            }
            Some(_) if is_pair => "keeps all items if you restart one node at a time",
            Some(ChangeCost::ColdRestart) => {
                "keeps the items with --snapshot, but otherwise empties the cache"
            }
            Some(_) => "keeps the items with keep-memory, but otherwise empties the cache",
        };
        let restarting = self
            .settings
            .iter()
            .filter(|it| it.cost() > ChangeCost::Reload);
        let names: Vec<&str> = restarting.map(|it| it.name()).collect();
        let lead = if names.len() > 1 { "changing " } else { "" };
        self.text += &format!(
            "; {lead}{} needs a restart, which {effect}",
            names.join(" or ")
        );
    }
}

#[cfg(test)]
mod tests {
    use super::FixSetting::{
        GrowthFactor, Listen, LockMemory, Memory, NoCrawler, OpenFiles, SlabSizes, Tls, UdpPort,
        UsersFile,
    };
    use super::*;

    fn cost(settings: &[FixSetting], is_pair: bool) -> String {
        let mut fix = Fix {
            settings: settings.to_vec(),
            ..Fix::default()
        };
        fix.append_cost(is_pair);
        fix.text
    }

    #[test]
    fn every_setting_is_in_the_table_of_options() {
        for setting in FixSetting::ALL {
            assert_eq!(
                setting.option().is_some(),
                setting != OpenFiles,
                "{setting:?}"
            );
        }
    }

    #[test]
    fn a_fix_says_if_its_settings_need_a_restart() {
        let restart = |names, option| {
            format!(
                "; {names} needs a restart, which keeps the items with {option}, but otherwise empties the cache"
            )
        };
        let reload = "; then `systemctl reload larderd`, which keeps all items";
        for (settings, expected) in [
            (&[][..], ""),
            (&[OpenFiles], &restart("LimitNOFILE", "keep-memory")),
            (&[Memory, NoCrawler], reload),
            (&[Memory, LockMemory], &restart("-k", "keep-memory")),
            (
                &[GrowthFactor, SlabSizes],
                &restart("changing -f or -o slab_sizes", "--snapshot"),
            ),
        ] {
            assert_eq!(cost(settings, false), expected);
        }
    }

    #[test]
    fn a_pair_is_not_promised_its_items_for_a_change_that_interrupts_replication() {
        for (settings, keeps_items) in [
            (&[UdpPort][..], true),
            (&[GrowthFactor], true),
            (&[Tls], true),
            (&[Listen, UsersFile], false),
        ] {
            let cost = cost(settings, true);
            assert_eq!(cost.contains("keeps all items"), keeps_items, "{cost}");
            assert_eq!(cost.contains("empties the cache"), !keeps_items, "{cost}");
        }
    }
}
