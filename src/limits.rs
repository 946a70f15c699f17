//! Limits of the daemon, each with its unit and reason.

/// Default port of memcached.
pub const PORT_DEFAULT: u16 = 11211;

/// Longest key, in bytes. Fixed by the protocol.
pub const KEY_SIZE_MAX: usize = 250;

/// Longest request line, in bytes, with its line end. A longer one closes the connection, as in memcached, except for
/// `get` and `gets`.
pub const LINE_SIZE_MAX: usize = 2048;

/// Most tokens of a classic text command. Same as memcached.
pub const TOKEN_COUNT_MAX: usize = 24;

/// Most tokens of a meta command: command, key and flags.
pub const META_TOKEN_COUNT_MAX: usize = 20;

/// Longest opaque of a meta command, in bytes, without its `O`.
pub const OPAQUE_SIZE_MAX: usize = 31;

/// Prefixes whose items are flushed but not freed yet, or will be flushed later. Some megabytes with long prefixes.
pub const FLUSHED_PREFIX_COUNT_MAX: usize = 1 << 16;

/// Slab class IDs are below this. memcached uses 1 to 63.
pub const SLAB_CLASS_COUNT_MAX: usize = 64;

/// Values that one connection reads from flash at the same time.
pub const FLASH_READ_COUNT_MAX: usize = 16;

/// Size of these values, in bytes. A larger one is read alone.
pub const FLASH_READ_SIZE_MAX: u64 = 4 << 20;

/// Size of the values that all connections together read before the requests for them are next, in bytes. Each
/// connection may always read one value.
pub const FLASH_READ_AHEAD_MAX: u64 = 32 << 20;

/// A request whose value does not arrive from flash for this time, in seconds, is a miss.
pub const FLASH_READ_MAX_S: u32 = 10;

/// Keys whose index lines and items are prefetched together: enough to hide the memory latency, and few enough to stay
/// in the L1 cache.
pub const BATCH_COUNT_MAX: usize = 16;

/// Bytes of a value that are copied at once under the lock of a shard.
pub const COPY_SIZE_MAX: usize = 32 << 10;

/// [`COPY_SIZE_MAX`] for a value that is the whole reply to a client. A longer one is sent from the store: that needs
/// no extra system call, and one copy less.
pub const COPY_ALONE_MAX: usize = 3 << 10;

/// Longest value that is compressed, in bytes. A longer one is sent from where it is stored.
pub const COMPRESSED_VALUE_SIZE_MAX: usize = COPY_ALONE_MAX;

/// Reply size at which a session stops and waits for a flush, in bytes.
pub const OUTPUT_SIZE_HIGH: usize = 64 << 10;

/// The same for key listings. Smaller, because a line of a listing costs more than the same number of value bytes.
pub const LISTING_SIZE_HIGH: usize = 8 << 10;

/// Connections that a worker reads before it replies to the first of them. With 16 instead of 8, gets cost the same and
/// sets 2 % less, but the first connection waits longer.
pub const READ_BATCH_MAX: usize = 8;

/// Read buffer of a worker, in bytes.
pub const SCRATCH_SIZE: usize = 64 << 10;

/// A request for many keys that is larger than this is answered in parts, and does not wait for values of other
/// clients.
pub const WAITING_LIST_SIZE_MAX: usize = SCRATCH_SIZE / 2;

/// Flushes of one connection per turn if no other connection waits. Otherwise a turn ends after the first.
pub const FLUSH_COUNT_MAX: usize = 4;

/// Entries of the slow log, per worker and in a report. Each can hold a key.
pub const SLOW_TURN_COUNT: usize = 128;

/// Times that one connection can use its `-R` requests per turn if no other connection waits.
pub const EXTRA_TURNS_MAX: usize = 8;

/// Close a client that has received none of its output for this time, in seconds.
pub const WRITE_TIMEOUT_S: u32 = 60;

/// Close a client whose TLS handshake takes longer, in seconds.
pub const TLS_HANDSHAKE_TIMEOUT_S: u32 = 10;

/// Close a client that has not logged in after this time, in seconds. Otherwise clients without a password could use up
/// the connection limit.
pub const LOGIN_MAX_S: u32 = 10;

/// The same for a client whose password check is queued, in seconds: many wrong passwords delay the others.
pub const LOGIN_HASH_MAX_S: u32 = 60;

/// Handshake steps before new connections are accepted. One step can take a millisecond of CPU time.
pub const HANDSHAKE_COUNT_MAX: usize = 16;

/// Encrypted output that one connection can buffer, in bytes.
pub const SECURED_OUTPUT_SIZE_MAX: usize = 64 << 10;

/// TLS sessions stored for resumption, for each client certificate mode.
pub const TLS_SESSION_COUNT_MAX: usize = 4096;

/// Largest certificate or key file, in bytes.
pub const CERTIFICATE_FILE_SIZE_MAX: u64 = 1 << 20;

/// Size that one partial request counts for `read_buf_mem_limit`, in bytes. Same as memcached's buffer.
pub const READ_BUFFER_SIZE: u64 = 16 << 10;

/// Connections accepted from one listener before the next listener is served.
pub const ACCEPT_COUNT_MAX: usize = 64;

/// Largest login request, in bytes: command line, name and password. Bounds the memory of clients before their login.
pub const LOGIN_REQUEST_SIZE_MAX: usize = 1 << 10;

/// Replies to a client before its login, in bytes. It is closed after that.
pub const LOGIN_REPLIES_SIZE_MAX: usize = 4 << 10;

/// Failed logins before a client is closed.
pub const LOGIN_FAILURES_MAX: u8 = 3;

/// Pause in accepting connections when no file descriptors are left, in milliseconds.
pub const ACCEPT_PAUSE_MS: u64 = 10;

/// Largest UDP datagram sent, in bytes, with its header. Fixed by the protocol.
pub const DATAGRAM_SIZE_MAX: usize = 1400;

/// Datagrams served from one socket per turn.
pub const DATAGRAM_COUNT_MAX: usize = 64;

/// Bytes sent from one UDP socket per turn.
pub const DATAGRAM_TURN_SIZE_MAX: usize = 64 << 10;

/// Largest reply to one datagram, in bytes. Fits the default receive buffer of Linux (92 datagrams, 125 KiB), and
/// limits amplification with forged sender addresses.
pub const DATAGRAM_REPLY_SIZE_MAX: usize = 120 << 10;

/// Entries of `config set`. Same as ElastiCache.
pub const CONFIG_COUNT_MAX: usize = 16;

/// Largest entry of `config set`, in bytes. Same as ElastiCache.
pub const CONFIG_SIZE_MAX: usize = 64 << 10;

/// Timeout for etcd to store a node list that a client has set, in seconds.
pub const CONFIG_CHANGE_MAX_S: u32 = 4;

/// Largest node list that clients based on libmemcached can read, in bytes. They silently ignore a larger one.
pub const DOCUMENT_SIZE_ADVISED: usize = 8196;

/// Largest value that gets a second copy (`--copies`), in bytes. Changes of other shared keys wait while it is read.
pub const COPIED_VALUE_SIZE_MAX: usize = 1 << 20;

/// Largest message between two nodes, in bytes: a batch, whose last value can be the largest.
pub const COPY_MESSAGE_SIZE_MAX: usize = COPIED_VALUE_SIZE_MAX + (512 << 10);

/// File descriptors reserved for listeners, polls, logs and files.
pub const SPARE_DESCRIPTORS: u64 = 64;

const _: () = {
    // A key, the longest command and five numbers fit one line.
    assert!(KEY_SIZE_MAX + 16 + 5 * 21 <= LINE_SIZE_MAX);
    assert!(LINE_SIZE_MAX < SCRATCH_SIZE);
    assert!(COPY_SIZE_MAX <= OUTPUT_SIZE_HIGH);
    assert!(LISTING_SIZE_HIGH <= OUTPUT_SIZE_HIGH);
    // An entry is sent in one piece.
    assert!(CONFIG_SIZE_MAX <= OUTPUT_SIZE_HIGH);
    assert!(CONFIG_SIZE_MAX < DATAGRAM_REPLY_SIZE_MAX);
};

/// Largest request head on the admin listener, in bytes. Browsers send about 1 KB.
pub const ADMIN_HEAD_SIZE_MAX: usize = 8 << 10;

pub const ADMIN_HEADER_COUNT_MAX: usize = 64;

/// Connections to the admin listener. Above this, the one that is idle longest is closed.
pub const ADMIN_CONNECTION_COUNT_MAX: usize = 64;

/// File descriptors of the admin listener: connections, one that is being rejected, listener, poll and waker.
pub const ADMIN_DESCRIPTORS: u64 = ADMIN_CONNECTION_COUNT_MAX as u64 + 4;

/// Timeout for receiving a request head and for sending a response, in seconds.
pub const ADMIN_REQUEST_TIMEOUT_S: u64 = 10;

/// Idle timeout between requests on the admin listener, in seconds. Longer than the usual scrape interval of a minute.
pub const ADMIN_KEEP_ALIVE_S: u64 = 90;

/// Length of the admin token, in bytes.
pub const ADMIN_TOKEN_SIZE: std::ops::RangeInclusive<usize> = 16..=1024;

/// Keys and key prefixes in a hot key report.
pub const HOT_KEY_COUNT: usize = 32;

/// Key prefixes in a report of their memory, and those that are counted to find them. A scan takes some megabytes at
/// most.
pub const MEMORY_PREFIX_COUNT: usize = 100;
pub const MEMORY_PREFIX_COUNT_MAX: usize = 10_000;

/// With more items, the memory of key prefixes is estimated. A scan of this many takes some 20 ms.
pub const PREFIX_SCAN_COUNT_MAX: u64 = 100_000;

/// Items sampled to estimate the memory of key prefixes, in about a millisecond.
pub const PREFIX_SAMPLE_COUNT: usize = 8192;

/// Items in a big key report.
pub const BIG_KEY_COUNT: usize = 32;

/// Items sampled to estimate a share of all items. Precise to a few percent, in a fraction of a millisecond.
pub const ITEM_SAMPLE_COUNT: usize = 1024;

/// A thread without a heartbeat for this time is reported as stuck, in seconds.
pub const THREAD_STUCK_AFTER_S: u64 = 5;

/// Whole seconds of the clock that pass before a client is read again after a failed login.
pub const LOGIN_FAILURE_PAUSE_S: u32 = 1;
