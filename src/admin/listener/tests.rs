//! Tests of both threads over real sockets. A report is blocked by holding a lock that it needs, so nothing depends on
//! timing.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::ListenerThreads;
use crate::admin::auth::AdminAuth;
use crate::admin::state::{AdminState, Phase};
use crate::config::Config;
use crate::config::admin::AdminListen;
use crate::limits::{
    ADMIN_CONNECTION_COUNT_MAX, ADMIN_PAIR_CONNECTION_COUNT_MAX, ADMIN_QUEUED_REQUEST_COUNT_MAX,
    ADMIN_REPORT_CONNECTION_SHARE,
};
use crate::session::testing::TestServer;

/// Only a failing test waits this long.
const TIMEOUT: Duration = Duration::from_mins(1);

/// A report that needs the lock of the history.
const REPORT: &str = "/api/v1/history";

struct Listener {
    state: Arc<AdminState>,
    address: SocketAddr,
    /// What the watchdog reports.
    stuck: Arc<Mutex<Vec<String>>>,
    _threads: ListenerThreads,
}

impl Listener {
    fn start(config: Config) -> Self {
        let stuck = Arc::new(Mutex::new(Vec::new()));
        let reported = Arc::clone(&stuck);
        let find_stuck = Box::new(move |_| reported.lock().clone());
        let shared = Arc::new(TestServer::new(config).shared);
        let state = Arc::new(AdminState::new(shared, Vec::new(), find_stuck));
        *state.phase.lock() = Phase::Ready;
        let socket = crate::admin::bind_address(([127, 0, 0, 1], 0).into()).unwrap();
        let address = socket.local_addr().unwrap().as_socket().unwrap();
        let auth = AdminAuth::new(&AdminListen::parse("127.0.0.1").unwrap(), None).unwrap();
        Self {
            _threads: ListenerThreads::spawn(socket, Arc::clone(&state), auth, Arc::default())
                .unwrap(),
            state,
            address,
            stuck,
        }
    }

    fn of_pair_member() -> Self {
        let mut config = Config::default();
        config.cluster.pair = Some("cache-1,cache-2".parse().unwrap());
        Self::start(config)
    }

    fn connect(&self) -> Client {
        let stream = TcpStream::connect(self.address).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Client(BufReader::new(stream))
    }

    /// Sends a request on a new connection, and waits until the I/O thread has read it.
    fn begin(&self, path: &str) -> Client {
        let before = self.state.requests.get();
        let mut client = self.connect();
        client.send(path);
        wait_until(|| self.state.requests.get() > before);
        client
    }

    fn get(&self, path: &str) -> (u16, String) {
        self.begin(path).response()
    }
}

struct Client(BufReader<TcpStream>);

impl Client {
    fn send(&mut self, path: &str) {
        let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n");
        self.0.get_mut().write_all(request.as_bytes()).unwrap();
    }

    /// Reads the status and the body.
    fn response(&mut self) -> (u16, String) {
        let lines = self.0.by_ref().lines().map(Result::unwrap);
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        let status = head
            .first()
            .expect("the connection is open")
            .split(' ')
            .nth(1);
        let size = head
            .iter()
            .find_map(|it| it.strip_prefix("Content-Length: "));
        let mut body = vec![0; size.unwrap().parse().unwrap()];
        self.0.read_exact(&mut body).unwrap();
        (
            status.unwrap().parse().unwrap(),
            String::from_utf8(body).unwrap(),
        )
    }

    fn status_of(&mut self, path: &str) -> u16 {
        self.send(path);
        self.response().0
    }

    fn assert_closed(&mut self) {
        assert_eq!(self.0.read(&mut [0]).unwrap(), 0);
    }
}

fn wait_until(condition: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out");
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn health_checks_are_answered_while_a_report_is_blocked() {
    let listener = Listener::start(Config::default());
    let history = listener.state.shared.history.lock();
    let mut dashboard = listener.begin(REPORT);
    dashboard.send("/readyz");
    assert_eq!(listener.get("/readyz"), (200, "ready\n".to_owned()));
    assert_eq!(listener.get("/healthz"), (200, "ok\n".to_owned()));
    drop(history);
    // A health check does not overtake a report on the same connection.
    assert!(dashboard.response().1.contains("series"));
    assert_eq!(dashboard.response().1, "ready\n");
}

#[test]
fn a_full_queue_refuses_reports_but_not_health_checks() {
    let listener = Listener::of_pair_member();
    let history = listener.state.shared.history.lock();
    // The report thread holds at most one request in addition to those in the queue.
    let mut clients: Vec<Client> = (0..ADMIN_QUEUED_REQUEST_COUNT_MAX + 2)
        .map(|_| listener.begin(REPORT))
        .collect();
    assert_eq!(listener.get("/readyz").0, 200);
    drop(history);
    let statuses: Vec<u16> = clients.iter_mut().map(|it| it.response().0).collect();
    let (queued, others) = statuses.split_at(ADMIN_QUEUED_REQUEST_COUNT_MAX);
    assert!(queued.iter().all(|status| *status == 200), "{statuses:?}");
    assert!(others.contains(&503), "{statuses:?}");
    assert_eq!(listener.get(REPORT).0, 200);
}

#[test]
fn health_checks_do_not_close_idle_dashboards() {
    let listener = Listener::start(Config::default());
    let open = |count, path| -> Vec<Client> {
        let mut clients: Vec<Client> = (0..count).map(|_| listener.connect()).collect();
        for client in &mut clients {
            assert_eq!(client.status_of(path), 200);
        }
        clients
    };
    let mut dashboards = open(ADMIN_REPORT_CONNECTION_SHARE, "/api");
    let share = ADMIN_CONNECTION_COUNT_MAX - ADMIN_REPORT_CONNECTION_SHARE;
    let mut earlier_checks = open(share, "/readyz");
    let _checks = open(share, "/readyz");
    earlier_checks.iter_mut().for_each(Client::assert_closed);
    for dashboard in &mut dashboards {
        assert_eq!(dashboard.status_of("/api"), 200);
    }
}

#[test]
fn dashboards_do_not_close_the_health_checks_of_a_hundred_hosts() {
    let listener = Listener::of_pair_member();
    // These have connected, but their requests are still on the way.
    let mut checks: Vec<Client> = (0..100).map(|_| listener.connect()).collect();
    let mut dashboards = Vec::new();
    for _ in checks.len()..=ADMIN_PAIR_CONNECTION_COUNT_MAX {
        let mut dashboard = listener.connect();
        assert_eq!(dashboard.status_of("/api"), 200);
        dashboards.push(dashboard);
    }
    dashboards[0].assert_closed();
    for check in &mut checks {
        assert_eq!(check.status_of("/readyz"), 200);
    }
}

#[test]
fn a_stuck_thread_makes_only_a_pair_member_unready() {
    let stuck = (503, "stuck: worker-0\n".to_owned());
    let ready = (200, "ready\n".to_owned());
    for (listener, expected) in [
        (Listener::of_pair_member(), &stuck),
        (Listener::start(Config::default()), &ready),
    ] {
        listener.stuck.lock().push("worker-0".to_owned());
        wait_until(|| !listener.state.stuck().is_empty());
        assert_eq!(listener.get("/healthz"), stuck);
        assert_eq!(listener.get("/readyz"), *expected);
        listener.stuck.lock().clear();
        wait_until(|| listener.state.stuck().is_empty());
        assert_eq!(listener.get("/readyz"), ready);
    }
}

#[test]
fn shutdown_waits_for_the_running_report() {
    let listener = Listener::start(Config::default());
    let state = Arc::clone(&listener.state);
    let history = state.shared.history.lock();
    let mut dashboard = listener.begin(REPORT);
    let stopping = std::thread::spawn(move || drop(listener));
    dashboard.assert_closed();
    drop(history);
    stopping.join().unwrap();
    assert_eq!(Arc::strong_count(&state), 1, "both threads have exited");
}
