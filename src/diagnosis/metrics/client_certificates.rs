//! The certificates that clients have presented, so that their expiry can be announced.
//!
//! Each host has a row of its own for a certificate, because a renewal on one host says nothing about the others. A row
//! is forgotten some time after its last use, which is a handshake or an open connection. A full table drops the
//! certificates whose warning is furthest away. They return with their next use.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use super::hosts::Host;
use super::setup::CertificateValidity;
use super::table::{Row, stats_table};

stats_table! {
    /// The most urgent certificate of a subject.
    struct ClientCertificateMetrics {
        subject: String,
        validity: CertificateValidity = "",
        /// The host that has used it last, the time since then, and the number of hosts that use it.
        host: String,
        idle_s: u64,
        hosts: u64,
    }
}

impl Row for ClientCertificateMetrics {}

const ROW_COUNT_MAX: usize = 1024;

/// Maximum number of subjects in a report, and of characters in each.
const SUBJECT_COUNT_MAX: usize = 20;
const SUBJECT_LENGTH_MAX: usize = 200;

/// How long an unused certificate is remembered, in seconds. That covers a nightly job.
const MEMORY_S: u64 = 25 * 3600;

/// The same if its host has also presented a later certificate of that subject. Several clients can share an address,
/// so this leaves an alert enough time to fire for one that still has the old certificate.
const RENEWED_MEMORY_S: u64 = 600;

/// A certificate with a shorter lifetime, in seconds, is renewed automatically. Connections routinely outlive it, so
/// only handshakes count as its use.
const SHORT_LIFETIME_S: u64 = 7 * 86_400;

/// A certificate on one host. The most urgent one sorts first.
#[derive(Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct ClientCertificate {
    warning_unix_s: i64,
    subject: String,
    starts: i64,
    ends: i64,
    host: Host,
}

impl ClientCertificate {
    pub(crate) fn new(subject: &str, validity: &CertificateValidity, host: Host) -> Self {
        Self {
            warning_unix_s: validity.ends.saturating_sub_unsigned(validity.warning_s()),
            subject: match subject {
                "" => "(no subject)".to_owned(),
                subject => subject.chars().take(SUBJECT_LENGTH_MAX).collect(),
            },
            starts: validity.starts,
            ends: validity.ends,
            host,
        }
    }

    const fn validity(&self) -> CertificateValidity {
        CertificateValidity {
            starts: self.starts,
            ends: self.ends,
        }
    }

    /// Whether an open connection suggests that its client will present this certificate again.
    pub(crate) fn is_long_lived(&self) -> bool {
        self.validity().lifetime_s() > SHORT_LIFETIME_S
    }
}

/// Each certificate with the uptime of its last use.
#[derive(Debug, Default)]
pub struct ClientCertificates(BTreeMap<Arc<ClientCertificate>, u32>);

impl ClientCertificates {
    pub(crate) fn note_use(&mut self, certificate: Arc<ClientCertificate>, now_s: u32) {
        self.0.insert(certificate, now_s);
        if self.0.len() > ROW_COUNT_MAX {
            self.0.pop_last();
        }
    }

    /// Adds later uses, and forgets the certificates that are no longer in use.
    pub(crate) fn record(&mut self, used: Self, now_s: u32) {
        for (certificate, used_s) in used.0 {
            self.note_use(certificate, used_s);
        }
        let mut latest_ends = HashMap::new();
        for it in self.0.keys() {
            let ends = latest_ends.entry((&it.subject, it.host)).or_insert(it.ends);
            *ends = it.ends.max(*ends);
        }
        let is_in_use = |it: &ClientCertificate, used_s: u32| {
            let is_renewed = latest_ends[&(&it.subject, it.host)] > it.ends;
            let memory_s = if is_renewed {
                RENEWED_MEMORY_S
            } else {
                MEMORY_S
            };
            // A certificate that is renewed at 92% of its lifetime must be gone before its warning begins at 93%.
            u64::from(now_s.saturating_sub(used_s))
                <= memory_s.min(it.validity().lifetime_s() / 100)
        };
        let kept = self.0.iter().filter(|(it, used_s)| is_in_use(it, **used_s));
        self.0 = kept.map(|(it, used_s)| (Arc::clone(it), *used_s)).collect();
    }

    /// The most urgent subjects first.
    pub(crate) fn report(&self, now_s: u32) -> Vec<ClientCertificateMetrics> {
        let mut rows: Vec<ClientCertificateMetrics> = Vec::new();
        for (it, used_s) in &self.0 {
            let idle_s = now_s.saturating_sub(*used_s).into();
            let has_room = rows.len() < SUBJECT_COUNT_MAX;
            match rows.iter_mut().find(|row| row.subject == it.subject) {
                Some(row) if row.validity.ends == it.ends => {
                    row.hosts += 1;
                    if idle_s < row.idle_s {
                        row.host = it.host.to_string();
                        row.idle_s = idle_s;
                    }
                }
                Some(_) => {}
                None if has_room => rows.push(ClientCertificateMetrics {
                    subject: it.subject.clone(),
                    validity: it.validity(),
                    host: it.host.to_string(),
                    idle_s,
                    hosts: 1,
                }),
                None => break,
            }
        }
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_S: i64 = 86_400;

    fn present(table: &mut ClientCertificates, name: &str, days: [i64; 2], host: u8, now_s: u32) {
        let validity = CertificateValidity {
            starts: days[0] * DAY_S,
            ends: days[1] * DAY_S,
        };
        let host = Host::Ip([10, 0, 0, host].into());
        let mut used = ClientCertificates::default();
        used.note_use(ClientCertificate::new(name, &validity, host).into(), now_s);
        table.record(used, now_s);
    }

    /// The days until the most urgent certificate expires, and the number of its hosts.
    fn first(table: &mut ClientCertificates, now_s: u32) -> Option<(i64, u64)> {
        table.record(ClientCertificates::default(), now_s);
        let rows = table.report(now_s);
        rows.first().map(|it| (it.validity.ends / DAY_S, it.hosts))
    }

    #[test]
    fn a_renewal_clears_only_its_own_host() {
        let mut table = ClientCertificates::default();
        present(&mut table, "CN=shop", [-360, 5], 1, 0);
        present(&mut table, "CN=shop", [-360, 5], 2, 0);
        present(&mut table, "CN=shop", [0, 365], 1, 10);
        assert_eq!(first(&mut table, 600), Some((5, 2)));
        assert_eq!(first(&mut table, 601), Some((5, 1)));
        assert_eq!(table.report(601)[0].host, "10.0.0.2");
        assert_eq!(first(&mut table, 90_000), Some((5, 1)));
        assert_eq!(first(&mut table, 90_001), Some((365, 1)));
    }

    #[test]
    fn a_short_lived_certificate_of_a_host_that_is_gone_is_soon_forgotten() {
        let mut table = ClientCertificates::default();
        present(&mut table, "CN=pod", [0, 1], 1, 0);
        assert_eq!(first(&mut table, 864), Some((1, 1)));
        assert_eq!(first(&mut table, 865), None);
    }

    #[test]
    fn a_full_table_keeps_the_certificate_that_is_overdue() {
        let mut table = ClientCertificates::default();
        for number in 0..ROW_COUNT_MAX + 10 {
            present(&mut table, &format!("CN={number}"), [0, 1], 1, 0);
        }
        present(&mut table, "CN=shop", [-360, 5], 1, 0);
        assert_eq!(table.0.len(), ROW_COUNT_MAX);
        let rows = table.report(0);
        assert_eq!(
            (rows.len(), &*rows[0].subject),
            (SUBJECT_COUNT_MAX, "CN=shop")
        );
    }
}
