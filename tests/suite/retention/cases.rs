//! Workloads that aim at one weak spot each. Unlike the random ones, they include bursts in which the clock stands
//! still.

use super::search::violations;
use super::store::SimulatedStore;
use super::workload::Usage::{Lookup, ReadLater, Rewrite, Stream};
use super::workload::{Device, Flash, Group, Layout, Phase, Workload};

const ONE_SHARD: Layout = Layout::new(8, 1);

fn check(layout: Layout, groups: &[Group], phases: &[Phase]) {
    let workload = Workload::new(layout, groups, phases);
    let violations = violations(&workload, &mut SimulatedStore::new(&workload));
    assert!(violations.is_empty(), "{violations:#?}");
}

#[test]
fn a_rewritten_large_value_does_not_drain_its_shard() {
    check(
        Layout::new(16, 2),
        &[
            Group::new(Stream, 3500, 0.0),
            Group::new(Rewrite, 500_000, 0.0),
        ],
        &[
            Phase::new(&[1.0, 0.0], 1.3, 30),
            Phase::new(&[2.0, 1.0], 6.0, 30),
            Phase::new(&[1.0, 0.0], 1.0, 30),
        ],
    );
}

#[test]
fn large_values_may_need_more_than_the_share_of_their_shard() {
    check(
        Layout::new(16, 32),
        &[
            Group::new(Stream, 3500, 0.0),
            Group::new(Stream, 900_000, 0.0),
        ],
        &[
            Phase::new(&[1.0, 0.0], 1.3, 30),
            Phase::new(&[1.0, 1.0], 3.0, 30),
        ],
    );
}

#[test]
fn a_burst_of_small_values_displaces_large_ones() {
    check(
        Layout::new(64, 2),
        &[
            Group::new(Stream, 300_000, 0.0),
            Group::new(Stream, 1000, 0.0),
        ],
        &[
            Phase::new(&[1.0, 0.0], 0.92, 0),
            Phase::new(&[0.0, 1.0], 0.25, 0),
        ],
    );
}

/// Without ticks for reads, all items would look equally recent when the writes begin.
#[test]
fn reads_of_most_of_the_memory_within_a_second_keep_their_order() {
    check(
        ONE_SHARD,
        &[
            Group::new(Lookup, 3000, 0.45),
            Group::new(Lookup, 20_000, 0.4),
            Group::new(Stream, 1000, 0.0),
        ],
        &[
            Phase::new(&[1.0, 1.0, 0.0], 4.0, 30),
            Phase::new(&[1.0, 0.0, 0.0], 1.5, 0),
            Phase::new(&[0.0, 1.0, 0.0], 1.5, 0),
            Phase::new(&[0.0, 0.0, 1.0], 0.3, 0),
        ],
    );
}

#[test]
fn a_burst_displaces_items_that_were_read() {
    check(
        ONE_SHARD,
        &[
            Group::new(ReadLater(1), 3000, 0.002),
            Group::new(Stream, 1000, 0.0),
        ],
        &[
            Phase::new(&[1.0, 0.0], 1.3, 0),
            Phase::new(&[0.0, 1.0], 0.3, 0),
        ],
    );
}

#[test]
fn a_long_pause_does_not_make_all_items_equally_old() {
    let after_pause = Phase {
        pause_s: 600,
        ..Phase::new(&[0.0, 0.0, 1.0], 0.12, 4)
    };
    check(
        ONE_SHARD,
        &[
            Group::new(Stream, 500, 0.0),
            Group::new(ReadLater(1), 1900, 0.002),
            Group::new(Stream, 900, 0.0),
        ],
        &[Phase::new(&[9.0, 1.0, 0.0], 1.3, 30), after_pause],
    );
}

#[test]
fn one_read_saves_an_item_at_the_tail() {
    check(
        ONE_SHARD,
        &[Group::new(Stream, 1000, 0.0), Group::new(Lookup, 1000, 0.5)],
        &[Phase::new(&[9.0, 1.0], 5.0, 30)],
    );
}

#[test]
fn items_that_waste_a_third_of_their_chunks_get_their_half() {
    check(
        ONE_SHARD,
        &[Group::new(Stream, 1400, 0.0), Group::new(Stream, 5500, 0.0)],
        &[
            Phase::new(&[1.0, 0.0], 1.3, 30),
            Phase::new(&[0.0, 1.0], 1.0, 30),
        ],
    );
}

/// Checks the rule in a memory of which stubs take this share at first. Returns the share of them that is left.
fn check_beside_stubs(stub_share: f64, groups: &[Group], phases: &[Phase]) -> f64 {
    let mut workload = Workload::new(ONE_SHARD, groups, phases);
    workload.flash = Some(Flash {
        item_size: 512,
        stub_share,
        key_size: 200,
    });
    let mut store = SimulatedStore::new(&workload);
    let before = store.old_values_on_flash();
    let violations = violations(&workload, &mut store);
    assert!(violations.is_empty(), "{stub_share}: {violations:#?}");
    store.old_values_on_flash() as f64 / before as f64
}

fn with_device(device: Device, phase: Phase) -> Phase {
    Phase { device, ..phase }
}

#[test]
fn items_that_are_too_small_for_flash_displace_old_stubs() {
    for device in [Device::Fast, Device::Stalled] {
        check_beside_stubs(
            1.1,
            &[Group::new(Stream, 330, 0.0), Group::new(Stream, 700, 0.0)],
            &[with_device(device, Phase::new(&[1.0, 1.0], 1.0, 30))],
        );
    }
}

#[test]
fn values_displace_old_stubs_once_the_device_has_failed() {
    let outage = with_device(Device::Failed, Phase::new(&[1.0], 1.0, 30));
    check_beside_stubs(1.1, &[Group::new(Stream, 20_000, 0.0)], &[outage]);
}

#[test]
fn a_few_stubs_outlast_a_failed_device_and_a_flood_of_small_items() {
    for (device, size) in [(Device::Failed, 20_000), (Device::Fast, 330)] {
        let flood = with_device(device, Phase::new(&[1.0], 3.0, 30));
        let left = check_beside_stubs(0.08, &[Group::new(Stream, size, 0.0)], &[flood]);
        assert!(left >= 0.97, "{device:?}: {left}");
    }
}

#[test]
fn a_burst_leaves_both_the_stubs_and_the_sessions() {
    for stub_share in [0.1, 0.3, 0.7] {
        let left = check_beside_stubs(
            stub_share,
            &[
                Group::new(Lookup, 330, 0.1),
                Group::new(Stream, 200_000, 0.0),
            ],
            &[
                Phase::new(&[1.0, 1.0], 1.0, 30),
                with_device(Device::Stalled, Phase::new(&[1.0, 3.0], 2.0, 10)),
            ],
        );
        assert!(left >= 0.97, "{stub_share}: {left}");
    }
}
