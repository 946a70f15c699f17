//! Tests that each command behaves the same in the text, meta and binary protocols.

use std::cell::RefCell;
use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::TestRunner;

use crate::client::{Address, ClientConnection, ClientError, ClientResult, ConnectOptions};
use crate::config::Config;
use crate::protocol::client::StorageCommand;
use crate::server::Server;

#[derive(Clone, Debug)]
enum Command {
    Get,
    GetAndTouch(i64),
    Store(StorageCommand, u32, i64, Vec<u8>),
    /// A `cas` with the item's current CAS value (true) or a wrong one (false).
    Cas(bool, Vec<u8>),
    Delete,
    Touch(i64),
    Count(u64, bool),
}

fn command() -> impl Strategy<Value = Command> {
    let storage = prop_oneof![
        Just(StorageCommand::Set),
        Just(StorageCommand::Add),
        Just(StorageCommand::Replace),
        Just(StorageCommand::Append),
        Just(StorageCommand::Prepend),
    ];
    let exptime = prop_oneof![Just(0), Just(1000), Just(-1), Just(i64::from(i32::MAX))];
    let value = prop_oneof![
        vec(any::<u8>(), 0..40),
        Just(b"17".to_vec()),
        Just(b"x\r\nEND\r\n".to_vec())
    ];
    prop_oneof![
        3 => Just(Command::Get),
        1 => exptime.clone().prop_map(Command::GetAndTouch),
        4 => (storage, any::<u32>(), exptime.clone(), value.clone())
            .prop_map(|(how, flags, exptime, value)| Command::Store(how, flags, exptime, value)),
        1 => (any::<bool>(), value).prop_map(|(is_current, value)| Command::Cas(is_current, value)),
        1 => Just(Command::Delete),
        1 => exptime.prop_map(Command::Touch),
        2 => (any::<u64>(), any::<bool>()).prop_map(|(delta, is_down)| Command::Count(delta, is_down)),
    ]
}

/// Runs a command and returns its result as text. CAS values are left out, because they differ between items.
fn run(connection: &mut ClientConnection, key: &[u8], command: &Command) -> String {
    fn show<T: std::fmt::Debug>(result: ClientResult<T>) -> String {
        match result {
            Ok(value) => format!("{value:?}"),
            // The error text differs between protocols.
            Err(ClientError::Refused(_)) => "refused".to_owned(),
            Err(error) => error.to_string(),
        }
    }
    let plain =
        |item: Option<super::requests::FetchedItem>| item.map(|item| (item.flags, item.value));
    match command {
        Command::Get => show(connection.get(key).map(plain)),
        Command::GetAndTouch(exptime) => show(connection.get_and_touch(key, *exptime).map(plain)),
        Command::Store(how, flags, exptime, value) => {
            show(connection.store(*how, key, *flags, *exptime, value))
        }
        Command::Cas(is_current, value) => {
            let item = connection.get(key).ok().flatten();
            let cas = item.map_or(1, |item| item.cas + u64::from(!is_current));
            show(connection.store(StorageCommand::Cas(cas), key, 0, 0, value))
        }
        Command::Delete => show(connection.delete(key)),
        Command::Touch(exptime) => show(connection.touch(key, *exptime)),
        Command::Count(delta, is_down) => show(connection.count(key, *delta, *is_down)),
    }
}

#[test]
fn commands_have_the_same_results_in_each_protocol() {
    let config = Config {
        tcp_port: -1,
        ..Config::default()
    };
    let server = Server::start(config).expect("a server");
    let address = Address::of_port(server.tcp_addresses[0].port());
    let open = |binary| {
        let access = ConnectOptions {
            binary,
            ..ConnectOptions::plain(Duration::from_mins(1))
        };
        ClientConnection::open(&address, &access).expect("a connection")
    };
    // A key with a space forces the text connection to use meta commands.
    let clients = RefCell::new([
        (open(false), &b"text"[..]),
        (open(false), b"me ta"),
        (open(true), b"binary"),
    ]);
    let mut runner = TestRunner::new(ProptestConfig {
        failure_persistence: None,
        ..ProptestConfig::default()
    });
    let outcome = runner.run(&vec(command(), 1..40), |commands| {
        let mut clients = clients.borrow_mut();
        for (client, key) in clients.iter_mut() {
            client.delete(key).expect("an answer");
        }
        for command in commands {
            let [text, meta, binary] = clients
                .each_mut()
                .map(|(client, key)| run(client, key, &command));
            prop_assert_eq!(&text, &meta, "{:?}", command);
            prop_assert_eq!(&text, &binary, "{:?}", command);
        }
        Ok(())
    });
    outcome.expect("the same results");
}
