//! Incidents that no request causes.

use std::time::Duration;

use super::Site;
use crate::support::Authority;

const DAYS_40_S: u64 = 40 * 86_400;

#[test]
fn a_certificate_that_expires() {
    let authority = Authority::new();
    authority.renew_for("server", Duration::from_secs(DAYS_40_S));
    let mut site = Site::start_with_good_past(&["-Z", "-o", &authority.words()]);
    site.client
        .ask(format!("debugtime +{DAYS_40_S}\r\n"), "OK\r\n");
    let words = [
        "the TLS certificate expired",
        "ago",
        "replace the certificate file",
        "SIGHUP",
    ];
    site.expect_cause(&words, |_| ());
}
