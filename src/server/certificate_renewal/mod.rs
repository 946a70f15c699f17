//! Loads a renewed certificate without a reload.
//!
//! Operators stage files ahead of a planned reload, so changed files are loaded only for one of these reasons:
//!
//! | Reason | The new certificate must be valid, and |
//! |---|---|
//! | The certificate in use is about to expire | last longer |
//! | Replication's CA file no longer verifies it (`peer_trust.rs`) | be verified by that file |
//! | `--ssl-auto-reload` is set | add no expired intermediate to the chain |
//!
//! One thread polls for the listeners (`certificate_watch.rs`). The etcd client polls before its requests, and only
//! for the first reason. Replication needs neither, because it reads its files for every new connection.

pub(super) mod certificate_watch;
mod peer_trust;

use std::sync::{Arc, Weak};

use crossbeam_channel::{Receiver, RecvTimeoutError};

use super::RunningServer;
use super::threads::spawn;
use crate::net::chain::Chain;
use crate::net::tls::ServerTls;
use crate::net::x509::Validity;
use crate::session::Shared;
use crate::start_error::StartError;
use crate::time::unix_us;
use certificate_watch::{CertificateWatch, Found, POLL_INTERVAL};
use peer_trust::PeerTrust;

/// A certificate is due in the last tenth of its lifetime, but at most this long before it expires.
const DUE_S_MAX: i64 = 30 * 86_400;

/// Polling begins this much earlier still, so that a timely renewal never raises doctor's warning.
const WARNING_LEAD_S: i64 = 60;

pub(super) fn now_unix_s() -> i64 {
    (unix_us() / 1_000_000).cast_signed()
}

pub(super) fn is_due(current: &Chain, now_unix_s: i64) -> bool {
    ends_soon(current.validity(), now_unix_s)
}

fn ends_soon(validity: Validity, now_unix_s: i64) -> bool {
    let lifetime_s = validity.not_after_unix_s - validity.not_before_unix_s;
    validity.not_after_unix_s - now_unix_s <= (lifetime_s / 10).min(DUE_S_MAX) + WARNING_LEAD_S
}

/// An unchanged chain seems to last longer once its intermediate has expired, and loading it would silence doctor.
pub(super) fn is_renewed(current: &Chain, new: &Chain, now_unix_s: i64) -> bool {
    // Both chains may end with the same cross-signature, which must not delay a certificate that is due itself.
    let is_own_due = ends_soon(current.own_validity(), now_unix_s);
    let ends = |chain: &Chain| {
        let own_end = is_own_due.then_some(chain.own_validity().not_after_unix_s);
        (chain.validity().not_after_unix_s, own_end)
    };
    new != current && new.is_valid_at(now_unix_s) && ends(new) > ends(current)
}

struct ListenerRenewal {
    /// They all use the same certificate file.
    listeners: Vec<Arc<ServerTls>>,
    /// A read that hangs must not block shutdown, so the thread is never joined and does not keep the store alive.
    shared: Weak<Shared>,
    is_always_due: bool,
    files: CertificateWatch,
    peers: PeerTrust,
}

impl ListenerRenewal {
    fn poll(&mut self) {
        let current = self.listeners[0].contents();
        let shared = self.shared.upgrade();
        let ca_file = shared.and_then(|it| it.settings.replication_credentials().ca_file.clone());
        self.peers.update(&current.chain, ca_file.as_deref());
        let now_unix_s = now_unix_s();
        let is_expiring = is_due(&current.chain, now_unix_s);
        if !(is_expiring || self.peers.is_lost() || self.is_always_due) {
            return self.files.pause();
        }
        let is_wanted = |new: &Chain| {
            new.is_valid_at(now_unix_s)
                && (is_expiring && is_renewed(&current.chain, new, now_unix_s)
                    || self.peers.is_lost() && self.peers.verifies(new)
                    || self.is_always_due && !new.adds_expired_intermediate_to(&current.chain))
        };
        let mut warnings = Vec::new();
        let load = || {
            ServerTls::prepare_refresh(&self.listeners, &mut warnings).map(|refresh| {
                if *refresh.contents() == *current {
                    Found::InUse
                } else if is_wanted(&refresh.contents().chain) {
                    Found::Replacement(refresh)
                } else {
                    Found::Unfit
                }
            })
        };
        if let Some(refresh) = self.files.poll(load)
            && let Some(shared) = self.shared.upgrade()
        {
            refresh.apply(shared.clock.now().uptime_s);
            for warning in warnings {
                log::warn!("{warning}");
            }
            let failed = &shared.settings.failed_reload_parts;
            failed.lock().retain(|part| *part != "certificates");
        }
    }
}

/// Starts the thread that renews the certificate of the listeners, if any of them has TLS.
pub(super) fn start(
    shared: &Arc<Shared>,
    control: &RunningServer,
    stopped: Receiver<()>,
) -> Result<(), StartError> {
    let listeners = control.listener_tls();
    if listeners.is_empty() {
        return Ok(());
    }
    let tls = &shared.settings.at_startup().tls;
    let mut renewal = ListenerRenewal {
        listeners,
        shared: Arc::downgrade(shared),
        is_always_due: tls.auto_reload,
        files: CertificateWatch::new("ssl-chain-cert", [&tls.chain_cert, &tls.key, &tls.ca_cert]),
        peers: PeerTrust::default(),
    };
    // The first poll sees the CA file before clients are served, and so before anybody replaces it.
    renewal.poll();
    let run = move || {
        while stopped.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            renewal.poll();
        }
    };
    spawn("larder-certs".to_owned(), run).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::chain::tests::{DAY_S, chain};

    #[test]
    fn polling_begins_in_the_last_tenth_and_outlasts_the_expiry() {
        for (lifetime, due_day) in [(10, 9), (90, 81), (365, 335)] {
            let current = chain(&[(0, lifetime)], 0);
            assert!(!is_due(&current, due_day * DAY_S - 61));
            assert!(is_due(&current, due_day * DAY_S - 60));
            assert!(is_due(&current, 1000 * DAY_S));
        }
    }

    #[test]
    fn a_renewed_certificate_is_valid_now_and_lasts_longer() {
        for (new, today, expected) in [
            (&[(60, 150)][..], 85, true),
            (&[(60, 150)], 95, true),
            (&[(60, 90)], 85, false),
            (&[(60, 89)], 85, false),
            (&[(86, 150)], 85, false),
            (&[(60, 94)], 95, false),
            (&[(60, 150), (0, 88)], 85, false),
            (&[(86, 150), (0, 120)], 85, false),
        ] {
            let found = is_renewed(&chain(&[(0, 90)], 0), &chain(new, today), today * DAY_S);
            assert_eq!(found, expected, "{new:?} on day {today}");
        }
    }

    #[test]
    fn an_intermediate_that_expires_first_in_both_chains_leaves_the_decision_to_the_certificate() {
        let current = chain(&[(0, 90), (0, 84)], 0);
        for (today, expected) in [(80, false), (82, true)] {
            let new = chain(&[(60, 150), (0, 84)], today);
            assert_eq!(is_renewed(&current, &new, today * DAY_S), expected);
        }
    }

    #[test]
    fn a_chain_is_not_renewed_by_the_expiry_of_its_intermediate() {
        let current = chain(&[(0, 90), (0, 70)], 0);
        let reread = Chain::new(current.certificates().clone(), 71 * DAY_S).unwrap();
        assert!(!is_renewed(&current, &reread, 71 * DAY_S));
    }
}
