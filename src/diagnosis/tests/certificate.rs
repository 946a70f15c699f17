//! Tests of the check for the expiry of the TLS certificate.

use std::convert::Infallible;

use super::find;
use crate::diagnosis::Severity::{Critical, Fine, Warning};
use crate::diagnosis::{Diagnosis, ServerMetrics};
use crate::report::figures::Report;

const NOW_UNIX_S: i64 = 1_800_000_000;
const MINUTE_S: i64 = 60;
const DAY_S: i64 = 86_400;

fn diagnose(left_s: i64, lifetime_s: i64) -> Diagnosis {
    let Ok(metrics) = ServerMetrics::read(|_| {
        let mut report = Report::default();
        report.add("time", NOW_UNIX_S);
        report.add("tls_certificate_ends", NOW_UNIX_S + left_s);
        report.add("tls_certificate_starts", NOW_UNIX_S + left_s - lifetime_s);
        Ok::<_, Infallible>(report)
    });
    find(&metrics, "certificate").expect("a diagnosis")
}

#[test]
fn the_remaining_time_is_judged_against_the_lifetime() {
    for (left_s, lifetime_s, severity) in [
        (DAY_S, DAY_S, Fine),
        (101 * MINUTE_S, DAY_S, Fine),
        (100 * MINUTE_S, DAY_S, Warning),
        (72 * MINUTE_S, DAY_S, Warning),
        (71 * MINUTE_S, DAY_S, Critical),
        (-DAY_S, DAY_S, Critical),
        (29 * DAY_S, 90 * DAY_S, Fine),
        (7 * DAY_S, 90 * DAY_S, Fine),
        (6 * DAY_S, 90 * DAY_S, Warning),
        (30 * DAY_S, 3650 * DAY_S, Fine),
        (29 * DAY_S, 3650 * DAY_S, Warning),
        (6 * DAY_S, 3650 * DAY_S, Critical),
    ] {
        let found = diagnose(left_s, lifetime_s);
        assert_eq!(found.severity, severity, "{found:?}");
    }
}

#[test]
fn the_lifetime_is_named_if_it_lowers_the_thresholds() {
    let short = diagnose(30 * MINUTE_S, 5 * DAY_S).seen;
    assert_eq!(
        short,
        "the TLS certificate expires in 30 minutes; its lifetime is 5 days"
    );
    let long = diagnose(20 * DAY_S, 730 * DAY_S).seen;
    assert_eq!(long, "the TLS certificate expires in 20 days");
}
