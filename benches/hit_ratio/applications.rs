//! Size mixes that follow an application: its keys come and go, and many are never read.
//!
//! Each runs for five minutes of the cache's clock, of which the last 100 seconds count.

use std::collections::HashMap;
use std::io;
use std::ops::Range;

use crate::mix_client::{Count, MixClient, STEPS_PER_S, Values};
use crate::mix_values::{html_page, noise, noise_around, opaque_row, page, row};

const WARM_UP_STEPS: usize = 200 * STEPS_PER_S;
const STEP_COUNT: usize = 300 * STEPS_PER_S;

/// Calls `traffic` with the number of each step.
fn run(
    client: &mut MixClient,
    mut traffic: impl FnMut(&mut MixClient, usize) -> io::Result<()>,
) -> io::Result<()> {
    for step in 0..STEP_COUNT {
        if step == WARM_UP_STEPS {
            client.reset_counts();
        }
        traffic(client, step)?;
        client.end_step()?;
    }
    Ok(())
}

/// The keys that are new in a step, at `rate` per second.
fn new_keys(step: usize, rate: usize) -> Range<usize> {
    step * rate / STEPS_PER_S..(step + 1) * rate / STEPS_PER_S
}

/// The traffic beside the keys that are judged: far more rows than fit.
fn read_rows(client: &mut MixClient, rate: usize, values: impl Values) -> io::Result<()> {
    let keys = client.draw_zipf(rate, 2.5e6, 0.9);
    client.read_through("row", keys, values, Count::Others)
}

/// The keys that users come back for, by step.
#[derive(Default)]
struct Returns(HashMap<usize, Vec<usize>>);

impl Returns {
    /// Lets this share of the keys return after a pause in the given range.
    fn schedule(
        &mut self,
        client: &mut MixClient,
        keys: impl IntoIterator<Item = usize>,
        share: f64,
        pause_s: &Range<u32>,
    ) {
        for key in keys {
            if client.random.fraction() < share {
                let pause_s = client.random.between(pause_s.start, pause_s.end) as usize;
                let due = client.steps() + pause_s * STEPS_PER_S;
                self.0.entry(due).or_default().push(key);
            }
        }
    }

    /// Reads the keys that are due, and returns them.
    fn read(&mut self, client: &mut MixClient, prefix: &str) -> io::Result<Vec<usize>> {
        let keys = self.0.remove(&client.steps()).unwrap_or_default();
        client.read(prefix, &keys, Count::Views)?;
        Ok(keys)
    }
}

/// Form states of 3 KB, of which 40% are read back within a minute.
pub(crate) fn forms(client: &mut MixClient) -> io::Result<()> {
    let mut submitted = Returns::default();
    run(client, |client, step| {
        read_rows(client, 2000, |n| noise_around(n, 300.0, 0.6))?;
        submitted.read(client, "form")?;
        submitted.schedule(client, new_keys(step, 40), 0.4, &(10..55));
        client.store("form", new_keys(step, 40), |n| noise_around(n, 3000.0, 0.2))
    })
}

/// Sessions of 5 KB with three views a visit. The last write of each is never read.
pub(crate) fn short_visits(client: &mut MixClient) -> io::Result<()> {
    let mut views = Returns::default();
    run(client, |client, step| {
        read_rows(client, 1500, |n| noise_around(n, 450.0, 0.5))?;
        let mut visitors = views.read(client, "session")?;
        visitors.extend(new_keys(step, 20));
        views.schedule(client, visitors.clone(), 2.0 / 3.0, &(1..45));
        client.store("session", visitors, |n| noise_around(n, 5000.0, 0.4))
    })
}

/// A working set of half the memory, beside the IDs of events, which are never read.
pub(crate) fn unread_ids(client: &mut MixClient) -> io::Result<()> {
    run(client, |client, step| {
        let keys = client.draw_zipf(1500, 25_000.0, 0.7);
        client.read_through(
            "object",
            keys,
            |n| noise_around(n, 1200.0, 0.3),
            Count::Views,
        )?;
        let prefix = "deduplication:payment-events:processed";
        client.store(prefix, new_keys(step, 3000), |n| noise(n, 1))
    })
}

/// Shopping carts that grow by 800 bytes with each view, and so keep changing their slab class.
pub(crate) fn carts(client: &mut MixClient) -> io::Result<()> {
    let mut views = Returns::default();
    let mut sizes = HashMap::new();
    run(client, |client, step| {
        read_rows(client, 3000, row)?;
        let mut shoppers = views.read(client, "cart")?;
        shoppers.extend(new_keys(step, 16));
        for &shopper in &shoppers {
            *sizes.entry(shopper).or_insert(0) += 800;
        }
        views.schedule(client, shoppers.clone(), 0.8, &(2..50));
        client.store("cart", shoppers, |n| noise(n, sizes[&n]))
    })
}

/// Login codes of 150 bytes, most of which are read once within two minutes, beside a flood of web pages.
pub(crate) fn login_codes(client: &mut MixClient) -> io::Result<()> {
    let mut logins = Returns::default();
    run(client, |client, step| {
        let keys = client.draw_zipf(200, 100_000.0, 0.9);
        client.read_through("page", keys, page, Count::Others)?;
        logins.read(client, "code")?;
        logins.schedule(client, new_keys(step, 40), 0.7, &(20..120));
        client.store("code", new_keys(step, 40), |n| noise(n, 150))
    })
}

/// Users read popular HTML pages, while a crawler makes the site store each page of its archive once.
pub(crate) fn crawler(client: &mut MixClient) -> io::Result<()> {
    run(client, |client, step| {
        read_rows(client, 1000, row)?;
        let keys = client.draw_zipf(200, 1500.0, 0.8);
        client.read_through("page", keys, html_page, Count::Views)?;
        client.store("archive", new_keys(step, 40), html_page)
    })
}

/// A feed whose posts have a thumbnail of 25 KB. Interest in a post halves every 20 seconds.
pub(crate) fn feed(client: &mut MixClient) -> io::Result<()> {
    run(client, |client, step| {
        read_rows(client, 2000, opaque_row)?;
        let newest = new_keys(step, 8).end as f64;
        let keys = client.draw(200, |x| (newest + 160.0 * (1.0 - x).log2()).max(0.0));
        client.read_through(
            "post",
            keys,
            |n| noise_around(n, 25_000.0, 0.3),
            Count::Views,
        )
    })
}

/// A deployment changes the version in the keys, and its values no longer compress. The new rows fit into the cache.
pub(crate) fn deployment(client: &mut MixClient) -> io::Result<()> {
    run(client, |client, step| {
        if step < WARM_UP_STEPS {
            return read_rows(client, 6000, row);
        }
        let keys = client.draw_zipf(6000, 110_000.0, 0.6);
        client.read_through("v2:row", keys, opaque_row, Count::Views)
    })
}
