//! Adding and removing a node is no incident, although the key migration reads many keys.

use crate::support::Server;
use crate::support::cli::{larder, larder_ok};

/// About half of them move. `larder doctor` judges the hit ratio from 1,000 gets.
const KEY_COUNT: usize = 3000;

#[test]
fn the_reads_of_a_key_migration_are_neither_hits_nor_misses() {
    let servers = [(); 2].map(|()| Server::start_node(&["-t", "1", "-o", "hot_key_sample=1"]));
    let [staying, passing] = [0, 1].map(|index| servers[index].address().to_string());
    let sets = (0..KEY_COUNT).map(|number| format!("set user:{number} 0 0 1 noreply\r\nv\r\n"));
    let mut client = servers[0].connect();
    client.send(sets.collect::<String>());
    client.sync();

    let node = format!("127.0.0.1|127.0.0.1|{}", servers[1].address().port());
    for change in [["join", &node], ["leave", &passing]] {
        let options = ["--placement", "ketama", "--refresh", "1"];
        let summary = larder_ok(&staying, &[&["cluster"][..], &change, &options].concat());
        assert!(summary.contains("items moved"), "{summary}");
        for server in &servers {
            let doctor = larder(&server.address().to_string(), &["doctor"], b"");
            let findings = String::from_utf8_lossy(&doctor.stdout);
            assert!(!findings.contains(" hits: "), "{change:?}: {findings}");
            // The command looks for the record of an earlier release with an ordinary get.
            let mut client = server.connect();
            assert!(client.stat("cmd_get") <= 2, "{change:?}");
            let hot_keys = client.list("stats hotkeys");
            let row = hot_keys
                .iter()
                .find_map(|line| line.strip_suffix(":prefix user"));
            // The node that has only received items has had no request for them.
            assert_eq!(
                row.is_some(),
                server.address() == servers[0].address(),
                "{hot_keys:?}"
            );
            if let Some(row) = row {
                let no_misses = format!("{row}:misses_per_s 0.0");
                assert!(hot_keys.contains(&no_misses), "{hot_keys:?}");
            }
        }
    }
}
