//! A TCP proxy on loopback that adds latency, limits bandwidth, or holds back a request.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

#[derive(Clone, Copy)]
pub(crate) struct Network {
    pub(crate) round_trip: Duration,
    /// For each connection and direction.
    pub(crate) bytes_per_second: u32,
}

/// Dropping it closes its port. Its connections end when either side closes them.
pub(crate) struct Proxy {
    port: u16,
    is_stopped: Arc<AtomicBool>,
}

impl Proxy {
    pub(crate) fn start(port: u16, target_port: u16, network: Network) -> Self {
        Self::with_hook(port, target_port, network, |_| ())
    }

    /// A fast proxy. While a test waits on the receiver, the next request that contains `text` is held back, until the
    /// test drops what it has received.
    pub(crate) fn holding(
        port: u16,
        target_port: u16,
        text: &'static str,
    ) -> (Self, mpsc::Receiver<mpsc::Sender<()>>) {
        let (sender, held) = mpsc::sync_channel(0);
        let hold = move |bytes: &[u8]| {
            if String::from_utf8_lossy(bytes).contains(text) {
                let (release, released) = mpsc::channel();
                drop(sender.try_send(release));
                let _dropped = released.recv();
            }
        };
        let network = Network {
            round_trip: Duration::ZERO,
            bytes_per_second: u32::MAX,
        };
        (Self::with_hook(port, target_port, network, hold), held)
    }

    fn with_hook(
        port: u16,
        target_port: u16,
        network: Network,
        on_request: impl Fn(&[u8]) + Clone + Send + 'static,
    ) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).expect("a free port");
        let is_stopped = Arc::new(AtomicBool::new(false));
        let must_stop = Arc::clone(&is_stopped);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                if must_stop.load(Ordering::SeqCst) {
                    break;
                }
                if let Ok(target) = TcpStream::connect((Ipv4Addr::LOCALHOST, target_port)) {
                    forward(&client, &target, network, on_request.clone());
                    forward(&target, &client, network, |_| ());
                }
            }
        });
        Self { port, is_stopped }
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::SeqCst);
        // Wake the thread that accepts connections.
        drop(TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)));
    }
}

/// Starts the two threads of one direction: one reads and timestamps the data, and the other delivers it when it is
/// due.
fn forward(
    from: &TcpStream,
    to: &TcpStream,
    network: Network,
    on_data: impl Fn(&[u8]) + Send + 'static,
) {
    let mut from = from.try_clone().expect("a descriptor");
    let mut to = to.try_clone().expect("a descriptor");
    let (sender, in_flight) = mpsc::channel();
    thread::spawn(move || {
        let mut buffer = vec![0; 64 << 10];
        let mut busy_until = Instant::now();
        while let Ok(size @ 1..) = from.read(&mut buffer) {
            on_data(&buffer[..size]);
            let seconds = size as f64 / f64::from(network.bytes_per_second);
            busy_until = busy_until.max(Instant::now()) + Duration::from_secs_f64(seconds);
            let due = busy_until + network.round_trip / 2;
            if sender.send((due, buffer[..size].to_vec())).is_err() {
                break;
            }
        }
    });
    thread::spawn(move || {
        drop(to.set_nodelay(true));
        for (due, bytes) in in_flight {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if to.write_all(&bytes).is_err() {
                break;
            }
        }
        drop(to.shutdown(Shutdown::Both));
    });
}
