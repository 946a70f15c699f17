//! Tests of the check for hosts without TLS.

use std::convert::Infallible;

use super::find;
use crate::diagnosis::Severity::{Note, Warning};
use crate::diagnosis::{Diagnosis, ServerMetrics};
use crate::report::figures::Report;

fn diagnose(mode: &str, lines: &[&str]) -> Option<Diagnosis> {
    let Ok(mut metrics) = ServerMetrics::read(|_| {
        let mut report = Report::default();
        report.add("uptime", 7200);
        report.add("tls_certificate_ends", 1);
        for (name, value) in lines.iter().filter_map(|line| line.split_once(' ')) {
            report.add(format!("plaintext:{name}"), value);
        }
        Ok::<_, Infallible>(report)
    });
    metrics.larder.setup.get_or_insert_default().tls_mode = Some(mode.to_owned());
    find(&metrics, "tls")
}

const ACTIVE: [&str; 3] = ["active 1", "host:1:addr 192.0.2.7", "host:1:idle_s 30"];

#[test]
fn preferred_is_a_warning_whose_fix_is_required_once_no_host_is_left() {
    let stopped = ["inactive 1", "host:1:addr 192.0.2.7", "host:1:idle_s 600"];
    let overflow = ["active 1", "has_overflow yes", "host:1:addr other"];
    for (lines, seen, fix) in [
        (&ACTIVE[..], "from 192.0.2.7 (30 seconds ago)", "enable TLS"),
        (&overflow, "from others that did not fit", "enable TLS"),
        (&stopped, "192.0.2.7 (10 minutes ago)", "unless a job"),
        (&["active 0"], "in the last 2 hours", "set `tls required`"),
        // This user may not read `stats recent`.
        (&[], "TLS is only preferred", "once `larder clients`"),
    ] {
        let found = diagnose("preferred", lines).unwrap();
        assert_eq!(found.severity, Warning);
        assert!(found.seen.contains(seen), "{found:?}");
        assert!(found.fix.text.starts_with(fix), "{found:?}");
    }
}

#[test]
fn other_modes_name_the_hosts_only_if_tls_is_offered() {
    assert_eq!(diagnose("required", &ACTIVE).unwrap().severity, Note);
    assert!(diagnose("required", &["active 0"]).is_none());
    assert!(diagnose("off", &ACTIVE).is_none());
}
