//! Size mixes: workloads in which items of very different sizes compete for memory.
//!
//! Most of them have sessions, whose loss logs a user out, beside a long tail of database rows or web pages. The
//! hit ratio hides such losses, so each mix counts the page views that missed.

use std::collections::HashSet;
use std::io;

use larder::client::loadgen::random::Random;

use crate::applications;
use crate::mix_client::{Count, MixClient, STEPS_PER_S, Values};
use crate::mix_values::{mixed, noise, opaque_row, page, row, session};

/// Length of the measured part of most mixes: 150 seconds.
const STEP_COUNT: usize = 150 * STEPS_PER_S;

/// The flags of the mixes that are quick enough for `recorded.rs`.
pub(crate) const SMALL_CACHE: &str = "-m 64 -t 2";

#[derive(Clone, Copy, Debug)]
pub(crate) struct Mix {
    pub(crate) name: &'static str,
    /// Memory and threads of both servers.
    pub(crate) flags: &'static str,
    pub(crate) run: fn(&mut MixClient) -> io::Result<()>,
}

impl Mix {
    const fn new(name: &'static str, run: fn(&mut MixClient) -> io::Result<()>) -> Self {
        Self {
            name,
            flags: SMALL_CACHE,
            run,
        }
    }

    /// With 32 shards in larderd.
    const fn in_1024_mib(mut self) -> Self {
        self.flags = "-m 1024 -t 4";
        self
    }
}

#[rustfmt::skip]
pub(crate) const MIXES: &[Mix] = &[
    Mix::new("large", |client| LARGE.run(client)),
    Mix::new("large-opaque", |client| Sessions { rows: opaque_row, ..LARGE }.run(client)),
    Mix::new("large-late", |client| Sessions { starts_full: true, ..LARGE }.run(client)),
    Mix::new("large-pages", |client| Sessions { page_rate: 40, ..LARGE }.run(client)),
    Mix::new("medium", |client| MEDIUM.run(client)),
    Mix::new("hot-values", |client| HOT_VALUES.run(client)),
    Mix::new("read-once", read_once),
    Mix::new("small", small_sessions),
    Mix::new("idle", idle_sessions),
    Mix::new("shift", shift),
    Mix::new("zipf", zipf),
    Mix::new("scaled", |client| SCALED.run(client)).in_1024_mib(),
    // Each shard has only one or two sessions per slab class.
    Mix::new("sparse", |client| Sessions { users: 300, ..SCALED }.run(client)).in_1024_mib(),
    Mix::new("after-unread", |client| after_unread(client, AfterLoss::SameKey)),
    Mix::new("new-keys", |client| after_unread(client, AfterLoss::NewKey)),
    Mix::new("forms", applications::forms),
    Mix::new("short-visits", applications::short_visits),
    Mix::new("unread-ids", applications::unread_ids),
    Mix::new("carts", applications::carts),
    Mix::new("login-codes", applications::login_codes),
    Mix::new("crawler", applications::crawler),
    Mix::new("feed", applications::feed),
    Mix::new("deployment", applications::deployment),
];

/// Sessions that are read at each page view, beside small rows.
#[derive(Clone, Copy)]
struct Sessions {
    users: usize,
    mean_size: usize,
    /// A user views a page every 1 to this many seconds.
    pause_max_s: f64,
    /// Each page view writes the session. Otherwise it is written only after a miss.
    rewrites: bool,
    /// The cache is full before the first session arrives.
    starts_full: bool,
    rows: fn(usize) -> &'static [u8],
    /// Multiplies the number of rows and the rate of their requests.
    row_scale: usize,
    /// Requests per second for web pages, which share slab classes with the sessions.
    page_rate: usize,
}

const LARGE: Sessions = Sessions {
    users: 300,
    mean_size: 20_000,
    pause_max_s: 20.0,
    rewrites: true,
    starts_full: false,
    rows: row,
    row_scale: 1,
    page_rate: 0,
};

const MEDIUM: Sessions = Sessions {
    users: 1000,
    mean_size: 5000,
    pause_max_s: 40.0,
    ..LARGE
};

const HOT_VALUES: Sessions = Sessions {
    users: 15,
    mean_size: 400_000,
    pause_max_s: 6.0,
    rewrites: false,
    ..LARGE
};

/// [`LARGE`] for sixteen times the memory.
const SCALED: Sessions = Sessions {
    users: 16 * LARGE.users,
    row_scale: 16,
    ..LARGE
};

impl Sessions {
    fn run(self, client: &mut MixClient) -> io::Result<()> {
        let sessions = |user| session(user, self.mean_size);
        if !self.starts_full {
            client.store("session", 0..self.users, sessions)?;
        }
        fill(client, self.rows, self.row_scale)?;
        client.store("session", 0..self.users, sessions)?;
        let mut visits = Visits::new(self.users, self.pause_max_s, &mut client.random);
        for step in 0..STEP_COUNT {
            read_rows(client, self.rows, self.row_scale)?;
            read_pages(client, self.page_rate)?;
            let viewers = visits.due(step, &mut client.random);
            let lost = client.read("session", &viewers, Count::Views)?;
            let written = if self.rewrites { viewers } else { lost };
            client.store("session", written, sessions)?;
            client.end_step()?;
        }
        Ok(())
    }
}

/// The time of each user's next page view.
struct Visits {
    due_s: Vec<f64>,
    pause_max_s: f64,
}

impl Visits {
    fn new(users: usize, pause_max_s: f64, random: &mut Random) -> Self {
        let due_s = (0..users).map(|_| random.fraction() * pause_max_s);
        Self {
            due_s: due_s.collect(),
            pause_max_s,
        }
    }

    /// Returns the users that view a page in this step, and schedules their next view.
    fn due(&mut self, step: usize, random: &mut Random) -> Vec<usize> {
        let now_s = step as f64 / STEPS_PER_S as f64;
        let mut viewers = Vec::new();
        for (user, due_s) in self.due_s.iter_mut().enumerate() {
            if *due_s <= now_s {
                *due_s = now_s + 1.0 + random.fraction() * (self.pause_max_s - 1.0);
                viewers.push(user);
            }
        }
        viewers
    }
}

/// Stores rows until the server evicts.
fn fill(client: &mut MixClient, rows: impl Values, scale: usize) -> io::Result<()> {
    let count = 2000 * scale;
    for step in 0..STEP_COUNT {
        client.store("row", step * count..(step + 1) * count, rows)?;
        if client.has_evicted()? {
            return Ok(());
        }
        client.end_step()?;
    }
    Err(io::Error::other("the server does not evict"))
}

/// 3,000 gets per second, times `scale`: a few popular rows and a long tail.
fn read_rows(client: &mut MixClient, rows: impl Values, scale: usize) -> io::Result<()> {
    let keys = client.draw(3000 * scale, |x| 3e6 * scale as f64 * x.powi(4));
    client.read_through("row", keys, rows, Count::Others)
}

fn read_pages(client: &mut MixClient, rate: usize) -> io::Result<()> {
    let keys = client.draw(rate, |x| 40_000.0 * x.powi(3));
    client.read_through("page", keys, page, Count::Others)
}

fn large_session(number: usize) -> &'static [u8] {
    session(number, LARGE.mean_size)
}

/// Eight large sessions per second. Each is written once, and read once after 30 seconds.
fn read_once(client: &mut MixClient) -> io::Result<()> {
    client.store("earlier", 0..240, large_session)?;
    fill(client, row, 1)?;
    let sessions_of = |step: usize| [2 * step, 2 * step + 1];
    for step in 0..STEP_COUNT {
        read_rows(client, row, 1)?;
        client.store("session", sessions_of(step), large_session)?;
        if let Some(earlier) = step.checked_sub(30 * STEPS_PER_S) {
            client.read("session", &sessions_of(earlier), Count::Views)?;
        }
        client.end_step()?;
    }
    Ok(())
}

/// 3,000 sessions of 0.3 to 1.5 KB that are written once, beside 400 requests per second for web pages. A lost session
/// counts as one miss, however often its user returns.
fn small_sessions(client: &mut MixClient) -> io::Result<()> {
    client.store("session", 0..3000, |n| noise(n, 300 + n * 37 % 1200))?;
    let mut lost = HashSet::new();
    for _ in 0..STEP_COUNT {
        read_pages(client, 400)?;
        // A triangular distribution: some users rarely return.
        let viewers = client.draw(200, |x| 3000.0 * (1.0 - (1.0 - x).sqrt()));
        lost.extend(client.read("session", &viewers, Count::Views)?);
        client.end_step()?;
    }
    client.views.misses = lost.len();
    Ok(())
}

/// A hundred sessions of 4 to 12 KB stay idle while larger pages turn the memory over five times. That is far beyond
/// the retention rule, but memcached keeps them, because nothing else has their size.
fn idle_sessions(client: &mut MixClient) -> io::Result<()> {
    let users: Vec<usize> = (0..100).collect();
    client.store("session", users.clone(), |n| session(n, 8000))?;
    for step in 0..STEP_COUNT {
        client.store("page", step * 10..(step + 1) * 10, |n| session(n, 55_000))?;
        client.end_step()?;
    }
    client.read("session", &users, Count::Views).map(drop)
}

/// Memory must follow the demand: small rows, then only web pages for a minute, then only new rows.
fn shift(client: &mut MixClient) -> io::Result<()> {
    fill(client, opaque_row, 1)?;
    for step in 0..160 * STEPS_PER_S {
        let second = step / STEPS_PER_S;
        if (40..100).contains(&second) {
            let keys = client.draw(400, |x| 4000.0 * x * x);
            client.read_through("page", keys, page, Count::Views)?;
        } else {
            let (prefix, count) = match second {
                ..40 => ("row", Count::Others),
                _ => ("new", Count::Views),
            };
            let keys = client.draw(3000, |x| 1e5 * x * x);
            client.read_through(prefix, keys, opaque_row, count)?;
        }
        client.end_step()?;
    }
    Ok(())
}

/// A million keys with a Zipf exponent of 0.9, and values of all sizes.
fn zipf(client: &mut MixClient) -> io::Result<()> {
    for step in 0..STEP_COUNT {
        let keys = client.draw_zipf(4000, 1e6, 0.9);
        let count = if step < STEP_COUNT / 2 {
            Count::WarmUp
        } else {
            Count::Views
        };
        client.read_through("key", keys, mixed, count)?;
        client.end_step()?;
    }
    Ok(())
}

/// The key under which a user's session is stored after it was lost.
#[derive(Clone, Copy, Eq, PartialEq)]
enum AfterLoss {
    SameKey,
    NewKey,
}

/// Large sessions arrive in slab classes whose items were never read in the minute before.
fn after_unread(client: &mut MixClient, after_loss: AfterLoss) -> io::Result<()> {
    let users = LARGE.users;
    for step in 0..60 * STEPS_PER_S {
        read_rows(client, opaque_row, 1)?;
        client.store("unread", step * 20..(step + 1) * 20, large_session)?;
        client.end_step()?;
    }
    let mut keys: Vec<usize> = (0..users).collect();
    let mut visits = Visits::new(users, LARGE.pause_max_s, &mut client.random);
    client.store("session", 0..users, large_session)?;
    for step in 0..STEP_COUNT {
        read_rows(client, opaque_row, 1)?;
        let viewers = visits.due(step, &mut client.random);
        let wanted: Vec<usize> = viewers.iter().map(|user| keys[*user]).collect();
        let lost = client.read("session", &wanted, Count::Views)?;
        if after_loss == AfterLoss::NewKey {
            for key in lost {
                keys[key % users] += users;
            }
        }
        let written = viewers.iter().map(|user| keys[*user]);
        client.store("session", written, large_session)?;
        client.end_step()?;
    }
    Ok(())
}
