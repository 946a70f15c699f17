//! Large values that are still arriving when memory runs out.

use super::set;
use crate::cluster::pair::{Pair, Role};

#[test]
fn both_nodes_agree_on_the_key_of_a_dropped_upload() {
    let pair = Pair::start(&["-m8"]);
    let values = || {
        pair.await_current();
        Role::BOTH.map(|role| pair.connect(role).list("get k").get(1).cloned())
    };
    let mut witness = pair.connect(Role::Primary);
    set(&mut witness, "k", "old");
    let mut stalled = pair.connect(Role::Primary);
    stalled.send(format!("set k 0 0 100000\r\n{}", "v".repeat(99_000)));
    witness.await_stat("bytes_read", |size| size > 99_000);
    witness.ask("debugtime +3\r\n", "OK\r\n");
    let mut others = Vec::new();
    while witness.stat("store_no_memory") == 0 {
        let mut other = pair.connect(Role::Primary);
        other.send(format!("set other 0 0 1000000\r\n{}", "v".repeat(900_000)));
        others.push(other);
    }
    drop(others);
    assert_eq!(values(), ["old"; 2].map(|it| Some(it.to_owned())));

    set(&mut witness, "k", "new");
    stalled.ask(
        format!("{}\r\n", "v".repeat(1_000)),
        "SERVER_ERROR out of memory storing object\r\n",
    );
    assert_eq!(values(), [None, None]);
}
