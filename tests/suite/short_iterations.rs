//! Work that grows with the connections or items is spread over many iterations of a worker.

use larder::config::{Config, Listen};

use crate::support::process::{
    descriptor_limit, descriptor_table_size, reserve_descriptors, wait_until,
};
use crate::support::tier::skip;
use crate::support::{Client, Server, path_text, text_file};

const CROWD: u64 = 400;

/// A server in this process with one worker.
struct OneWorker(larder::server::Server);

impl OneWorker {
    fn start(change: fn(&mut Config)) -> Self {
        let mut config = Config {
            listen: vec![Listen::host("127.0.0.1")],
            tcp_port: -1,
            ..Config::default()
        };
        config.store.workers = 1;
        change(&mut config);
        Self(larder::server::Server::start(config).expect("a free port"))
    }

    fn connect(&self) -> Client {
        Client::tcp(self.0.tcp_addresses[0])
    }

    fn iterations_of(&self, work: impl FnOnce()) -> u64 {
        let count = || self.0.shared.registry.totals().passes;
        let before = count();
        work();
        count() - before
    }
}

fn crowd(connect: impl Fn() -> Client) -> Vec<Client> {
    // One at a time, so that no thread is still accepting afterwards.
    let served = |_| {
        let mut client = connect();
        client.sync();
        client
    };
    (0..CROWD).map(served).collect()
}

/// Reads the reply to `stats`.
fn open_connections(client: &mut Client) -> u64 {
    let lines = std::iter::repeat_with(|| client.line()).take_while(|line| line != "END");
    let counts = lines.filter_map(|line| line.strip_prefix("STAT curr_connections ")?.parse().ok());
    counts.last().expect("the number of connections")
}

#[test]
fn the_descriptor_table_has_its_size_before_clients_connect() {
    if descriptor_limit() < 4000 {
        return skip("this process may not open 4000 descriptors");
    }
    let server = Server::start(&["-c3000"]);
    assert!(descriptor_table_size(server.pid()) > 3000);
}

#[test]
fn connections_that_time_out_together_are_closed_in_many_iterations() {
    // Both ends of each connection are in this process.
    let Some(_descriptors) = reserve_descriptors(2 * CROWD) else {
        return;
    };
    let server = OneWorker::start(|config| config.idle_timeout_s = 1000);
    // The second crowd arrives after the worker has had no deadline.
    for round in 1..=2 {
        let mut clients = crowd(|| server.connect());
        let iterations = server.iterations_of(|| {
            server.0.shared.clock.shift(2000);
            clients.iter_mut().for_each(Client::expect_close);
        });
        assert!(iterations >= CROWD / 16, "{iterations}");
        assert_eq!(server.0.shared.registry.totals().idle_kicks, round * CROWD);
    }
}

#[test]
fn a_connection_that_was_active_at_its_first_deadline_times_out_later() {
    let server = OneWorker::start(|config| config.idle_timeout_s = 1000);
    let mut client = server.connect();
    for _ in 0..3 {
        client.sync();
        server.0.shared.clock.shift(600);
    }
    server.0.shared.clock.shift(600);
    client.expect_close();
}

#[test]
fn a_request_waits_for_the_last_writes_of_a_crowd_but_not_for_its_closes() {
    let Some(_descriptors) = reserve_descriptors(CROWD) else {
        return;
    };
    let server = Server::start(&["-t1"]);
    let mut witness = server.connect();
    witness.ask("set count 0 0 1\r\n0\r\n", "STORED\r\n");
    let mut clients = crowd(|| server.connect());
    server.pause();
    for client in &mut clients {
        client.send("incr count 1 noreply\r\nquit\r\n");
        client.finish_sending();
    }
    witness.send("incr count 0\r\nstats\r\n");
    server.signal(rustix::process::Signal::CONT);
    assert_eq!(witness.line(), CROWD.to_string());
    let open = open_connections(&mut witness);
    assert!(open > CROWD / 2, "{open}");
    clients.iter_mut().for_each(Client::expect_close);
    assert!(wait_until(|| witness.stat("curr_connections") == 1));
}

#[test]
fn a_crowd_that_replaces_another_at_the_connection_limit_is_not_refused() {
    let Some(_descriptors) = reserve_descriptors(4 * CROWD) else {
        return;
    };
    let server = Server::start(&["-t1", "-c1210"]);
    // More than one poll reports, so that the worker sees most of them leave before it accepts.
    let mut clients: Vec<_> = (0..3).flat_map(|_| crowd(|| server.connect())).collect();
    server.pause();
    clients.iter_mut().for_each(Client::finish_sending);
    let mut next: Vec<_> = (0..CROWD).map(|_| server.connect()).collect();
    server.signal(rustix::process::Signal::CONT);
    next.iter_mut().for_each(Client::sync);
}

#[test]
fn a_crowd_that_replaces_another_at_the_limit_of_its_user_can_log_in() {
    const LOGIN: &str = "set auth 0 0 6\r\napp pw\r\n";
    let Some(_descriptors) = reserve_descriptors(CROWD + CROWD / 4) else {
        return;
    };
    let users = text_file(&format!("app:pw\nuser app +@all conns={CROWD}\n"));
    let server = Server::start(&["-t1", "-Y", path_text(users.path())]);
    let log_in = |_| {
        let mut client = server.connect();
        client.ask(LOGIN, "STORED\r\n");
        client
    };
    let mut clients: Vec<_> = (0..CROWD).map(log_in).collect();
    let mut others: Vec<_> = (0..CROWD / 4).map(|_| server.connect()).collect();
    clients[0].await_stat("curr_connections", |count| count == CROWD + CROWD / 4);
    clients[0].sync();
    server.pause();
    clients.iter_mut().for_each(Client::finish_sending);
    others.iter_mut().for_each(|client| client.send(LOGIN));
    server.signal(rustix::process::Signal::CONT);
    for client in &mut others {
        assert_eq!(client.line(), "STORED");
    }
}

#[test]
fn a_pipeline_of_large_sets_is_answered_in_short_batches_while_its_last_value_is_incomplete() {
    const COUNT: usize = 40;
    let server = OneWorker::start(|_| ());
    let set = format!("set k 0 0 100000\r\n{}\r\n", "v".repeat(100_000));
    for closes in [false, true] {
        let mut client = server.connect();
        let iterations = server.iterations_of(|| {
            client.send(set.repeat(COUNT) + &set[..50_000]);
            if closes {
                client.finish_sending();
            }
            client.expect("STORED\r\n".repeat(COUNT));
        });
        assert!(iterations >= COUNT as u64 / 3, "{iterations}");
    }
}
