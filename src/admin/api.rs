//! JSON API: reports of `stats` and the settings as JSON.

use serde_json::{Value, json};

use super::state::AdminState;
use crate::config::Config;
use crate::config::flags::{self, Setting, SettingKind};
use crate::report::figures::SUBTOTAL;
use crate::session::Choice;
use crate::session::stats::cluster::ClusterReport;
use crate::session::stats::daemon::DaemonReport;
use crate::session::stats::report::{Stats, write_group};
use crate::session::stats::slabs::SlabsReport;
use crate::session::stats::workers;
use crate::session::stats::writer::{StatValue, StatsWriter};
use crate::time::Now;
use crate::util::key_text::key_text;

/// Number of clients returned if the request has no `?limit=`.
pub(super) const CLIENT_COUNT_DEFAULT: usize = 100;

/// Maximum `?limit=`, which keeps a response to a few hundred kilobytes.
pub(super) const CLIENT_COUNT_MAX: usize = 1000;

pub(super) const CONTENT_TYPE: &str = "application/json";

/// Converts the `stats` report that `write` produces to a JSON object. Each list in the report becomes an array of
/// objects, one per row. Each entry of `lists` is `(list name in the report, name of the JSON array, JSON field for the
/// row ID)`. If that field name is empty, the row ID is omitted. A subtotal becomes an object beside the arrays.
fn object(lists: &[(&str, &str, &str)], write: impl FnOnce(&mut StatsWriter<'_>)) -> Value {
    let mut all = json!({});
    for (_, array, _) in lists {
        all[*array] = json!([]);
    }
    let mut last = None;
    write(&mut StatsWriter::new(&mut |row, name, stat| {
        let Some(row) = row else {
            all[name] = value(stat);
            return;
        };
        if row.id == StatValue::Text(SUBTOTAL) {
            all[SUBTOTAL][name] = value(stat);
            return;
        }
        let Some((_, array, id_name)) = lists.iter().find(|(list, ..)| *list == row.list) else {
            return;
        };
        let Value::Array(rows) = &mut all[*array] else {
            return;
        };
        if name.is_empty() {
            rows.push(value(stat));
            return;
        }
        let current = Some((*array, row.id.to_string()));
        if last != current {
            last = current;
            rows.push(match *id_name {
                "" => json!({}),
                id_name => json!({ id_name: value(row.id) }),
            });
        }
        if let Some(object) = rows.last_mut() {
            object[name] = value(stat);
        }
    }));
    all
}

fn value(stat: StatValue<'_>) -> Value {
    match stat {
        StatValue::Count(number) => number.into(),
        StatValue::Signed(number) => number.into(),
        StatValue::Tenths(tenths) => (tenths as f64 / 10.0).into(),
        StatValue::Micros(us) => (us as f64 / 1e6).into(),
        StatValue::Text(text) => text.into(),
        StatValue::Key(key) => key_text(key).into(),
    }
}

/// `/api/v1/stats`: `stats` and `stats larder`.
pub(super) fn stats(state: &AdminState, now: Now) -> Value {
    let daemon = DaemonReport::take(&state.shared, now);
    let mut larder = object(&[("worker", "workers", "")], |out| {
        daemon.larder(&state.shared.store, out)
    });
    let workers = larder.as_object_mut().map(|all| all.remove("workers"));
    json!({
        "phase": state.phase().name(),
        "stats": object(&[], |out| daemon.general(out)),
        "larder": larder,
        "workers": workers,
    })
}

pub(super) struct EffectiveSetting {
    pub(super) name: &'static str,
    /// The setting's current value. Empty if larderd chooses it automatically; [`Self::default`] then describes how.
    pub(super) value: String,
    /// Value without any configuration.
    pub(super) default: String,
    pub(super) source: String,
    reload: bool,
    /// The unit of a numeric setting; empty for other settings.
    unit: &'static str,
}

impl EffectiveSetting {
    /// Appends the setting's unit to a numeric value, for display.
    pub(super) fn with_unit(&self, value: &str) -> String {
        let is_number = !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_digit());
        match self.unit {
            unit if is_number && !unit.is_empty() => format!("{value} {unit}"),
            _ => value.to_owned(),
        }
    }
}

/// Derives a setting's unit from its placeholder in the help, such as `MEGABYTES`.
fn unit(setting: &Setting) -> &'static str {
    let (SettingKind::Value(name) | SettingKind::Optional(name, _)) = setting.kind else {
        return "";
    };
    match name {
        "MEGABYTES" => "MiB",
        "KILOBYTES" => "KiB",
        "BYTES" => "bytes",
        "SECONDS" => "s",
        "MILLISECONDS" => "ms",
        "MICROSECONDS" => "us",
        _ => "",
    }
}

pub(super) fn effective_settings(state: &AdminState) -> Vec<EffectiveSetting> {
    let at_start = state.shared.settings.at_startup();
    // Build this only once, because it queries the system for the number of cores.
    let default = Config::default();
    let config = state.shared.settings.effective();
    let settings = flags::all().zip(&state.sources).map(|(setting, source)| {
        let value = (setting.show)(&config);
        let is_changed = value != (setting.show)(at_start);
        let source = if is_changed {
            "changed while running"
        } else {
            source
        };
        let default = setting
            .default
            .map_or_else(|| (setting.show)(&default), str::to_owned);
        EffectiveSetting {
            name: setting.name,
            // If the setting is unset, show its default as the value. Skip defaults that contain a space: those are
            // descriptions, not literal values such as an address.
            value: if value.is_empty() && !default.contains(' ') {
                default.clone()
            } else {
                value
            },
            default,
            source: source.to_owned(),
            reload: setting.is_reloadable(),
            unit: unit(setting),
        }
    });
    settings.collect()
}

/// `/api/v1/settings`: all settings with their values and sources.
pub(super) fn settings(state: &AdminState) -> Value {
    let all = effective_settings(state);
    // Scripts look settings up by name, so a renamed one is listed under both of its names.
    let named = all.iter().zip(flags::all()).flat_map(|(setting, row)| {
        let names = [Some(row.name), row.former_name()].into_iter().flatten();
        names.map(move |name| (name, setting))
    });
    let settings = named.map(|(name, setting)| {
        json!({
            "name": name,
            "value": setting.value,
            "default": setting.default,
            "source": setting.source,
            "reload": setting.reload,
        })
    });
    json!({ "settings": settings.collect::<Vec<_>>() })
}

/// `/api/v1/slabs`: each slab class with its memory (`stats slabs`) and its items (`stats items`).
pub(super) fn slabs(state: &AdminState, now: Now) -> Value {
    let report = SlabsReport::take(&state.shared, now);
    let slabs = report.with_pages().map(|slab| {
        let items = (slab.items() > 0).then(|| object(&[], |out| report.items_of(slab, out)));
        json!({ "id": slab.id, "slab": object(&[], |out| slab.memory(out)), "items": items })
    });
    json!({ "slabs": slabs.collect::<Vec<_>>(), "total_malloced": report.malloced_bytes })
}

/// `/api/v1/latency`: `stats latency`.
pub(super) fn latency(state: &AdminState) -> Value {
    let latency = state.shared.registry.totals().latency;
    let commands = latency.commands().map(|(command, times)| {
        let times = object(&[], |out| workers::latency(times, out));
        (command.name(), times)
    });
    json!({ "commands": commands.collect::<Value>() })
}

/// Converts a `stats` group to JSON. `lists` has the same meaning as for [`object`].
pub(super) fn group(
    state: &AdminState,
    now: Now,
    group: Stats<'_>,
    lists: &[(&str, &str, &str)],
) -> Value {
    object(lists, |out| write_group(&state.shared, now, group, out))
}

/// `/api/v1/clients`: up to `limit` clients of `stats clients` with IDs above `after`. To fetch the next page, pass the
/// response's `next` as `after`.
pub(super) fn clients(state: &AdminState, now: Now, after: u64, limit: usize) -> Value {
    let chosen = state
        .shared
        .server
        .chosen_clients(now, Choice::After(after), limit);
    let clients = &chosen.clients;
    let mut all = object(&[("", "clients", "id")], |out| {
        clients.iter().for_each(|client| client.client(out));
    });
    let has_next_page = chosen.matching > clients.len() as u64;
    let last = if has_next_page { clients.last() } else { None };
    all["connected"] = chosen.connected.into();
    all["next"] = last.map(|client| client.id).into();
    all
}

/// `/api/v1/bigkeys`: `stats bigkeys`.
pub(super) fn big_keys(state: &AdminState, now: Now) -> Value {
    let mut all = group(state, now, Stats::BigKeys, &[("key", "keys", "")]);
    all["complete"] = (all["complete"] == "yes").into();
    all
}

/// `/api/v1/cluster`: `stats cluster`.
pub(super) fn cluster(state: &AdminState) -> Value {
    let cluster = ClusterReport::take(&state.shared);
    let mut all = object(&[("node", "nodes", "")], |out| {
        cluster.nodes.iter().for_each(|node| node.write(out));
    });
    all["source"] = cluster.source.into();
    all["source_error"] = json!(cluster.source_error.as_deref());
    all["version"] = cluster.version.into();
    if let Some(replication) = &cluster.replication {
        all["replication"] = object(&[("rule", "rules", "")], |out| {
            out.table(&replication.table())
        });
    }
    if let Some(pair) = &cluster.pair {
        all["pair"] = object(&[("member", "members", "role")], |out| {
            out.table(&pair.table())
        });
    }
    all
}
