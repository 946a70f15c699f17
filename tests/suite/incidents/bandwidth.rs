//! Incidents whose harm is on the network.

use super::Site;

#[test]
fn a_popular_value_that_becomes_large() {
    let mut site = Site::start_with_good_past(&[]);
    let value = "x".repeat(1_000_000);
    site.client.ask(
        format!("set page:7 0 0 1000000\r\n{value}\r\n"),
        "STORED\r\n",
    );
    let reply = format!("VALUE page:7 0 1000000\r\n{value}\r\nEND\r\n");
    let words = ["outgoing traffic rose", "page:7", "977 KiB", "split it"];
    site.expect_cause(&words, |site| {
        for _ in 0..120 {
            site.client.ask("get page:7\r\n", &reply);
        }
        site.pass_ten_seconds();
    });
}
