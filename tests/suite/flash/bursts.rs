//! Bursts of large values, with the settings that the manual gives for a chunk cache.

use crate::support::code_block::code_blocks;
use crate::support::process::wait_until;
use crate::support::values::incompressible;
use crate::support::{Client, Server, path_text, text_file};

const CHUNK_SIZE: usize = 1_500_000;
const CHUNK_COUNT: usize = 60;

fn set(client: &mut Client, key: &str, value: &str) {
    let request = format!("set {key} 0 0 {}\r\n{value}\r\n", value.len());
    client.ask(request, "STORED\r\n");
}

#[test]
fn bursts_leave_the_values_on_flash() {
    let mut blocks = code_blocks("docs/flash.md").into_iter();
    let recipe = blocks.find(|block| block.section == "A chunk cache");
    let directory = tempfile::tempdir().expect("a directory");
    let flash = format!("{}/flash:1g", path_text(directory.path()));
    let recipe = recipe
        .expect("a recipe")
        .text
        .replace("limit 8g", "limit 32m");
    let settings = text_file(&recipe.replace("/var/lib/larder/flash:100g", &flash));
    let server = Server::start(&["--config", path_text(settings.path())]);
    let mut client = server.connect();
    let chunk = incompressible(CHUNK_SIZE);

    client.ask("extstore item_age 1\r\n", "OK\r\n");
    for number in 1..=CHUNK_COUNT {
        set(&mut client, &format!("chunk:{number}"), &chunk);
        if number % 15 == 0 {
            client.ask("debugtime +2\r\n", "OK\r\n");
            let is_on_flash = || client.stat("extstore_objects_used") == number as u64;
            assert!(wait_until(is_on_flash), "{}", server.log());
        }
    }
    for number in 0..60 {
        set(&mut client, &format!("burst:{number}"), &chunk);
    }
    for number in 1..=CHUNK_COUNT {
        let key = format!("chunk:{number}");
        client.ask(format!("mg {key} s\r\n"), format!("HD s{CHUNK_SIZE}\r\n"));
    }
    let reply = format!("VA {CHUNK_SIZE}\r\n{chunk}\r\n");
    client.ask("mg chunk:1 v\r\n", reply);
}
