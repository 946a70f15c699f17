//! Misuse of the store's interface must not change bytes that a caller has borrowed from the store.

use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::testing::{NOW, config, fetch, pin};
use crate::tests::{SET, set, store};
use crate::{Pin, Store, Upload};

const VALUE: [u8; 6000] = [b'a'; 6000];

fn store_with_value() -> Store {
    let store = store(&config(4));
    set(&store, b"k", &VALUE, NOW);
    store
}

fn panics(misuse: impl FnOnce()) -> bool {
    catch_unwind(AssertUnwindSafe(misuse)).is_err()
}

fn assert_refused_while_sending(store: &Store, mut pin: Pin, misuse: impl FnOnce()) {
    store.send_pinned([(&mut pin, &b""[..])], &mut Vec::new(), |parts| {
        assert!(panics(misuse));
        set(store, b"k", &[b'b'; VALUE.len()], NOW);
        assert!(parts.iter().flat_map(|part| part.iter()).eq(&VALUE));
        VALUE.len()
    });
    store.unpin(pin);
    store.check();
}

#[test]
fn a_second_pin_of_one_hit_cannot_release_a_lent_value() {
    let store = store_with_value();
    let (first, second) = fetch(&store, b"k", NOW, |hit| (hit.pin(), hit.pin())).unwrap();
    assert_refused_while_sending(&store, first, || store.unpin(second));
}

#[test]
fn the_pin_of_a_cloned_hit_cannot_end_the_loan_of_another() {
    let store = store_with_value();
    let mut stray = fetch(&store, b"k", NOW, |hit| hit.clone().pin()).unwrap();
    assert_refused_while_sending(&store, pin(&store, b"k", NOW).unwrap(), || {
        store.send_pinned([(&mut stray, &b""[..])], &mut Vec::new(), |_| 0);
    });
}

#[test]
fn neither_a_pin_of_another_store_nor_saving_releases_a_lent_value() {
    let foreign = pin(&store_with_value(), b"k", NOW).unwrap();
    let store = store_with_value();
    let own = pin(&store, b"k", NOW).unwrap();
    assert_refused_while_sending(&store, own, || store.unpin(foreign));

    let store = store_with_value();
    let own = pin(&store, b"k", NOW).unwrap();
    assert_refused_while_sending(&store, own, || {
        drop(store.save_shard(0, crate::Checksums::Computed, NOW))
    });
}

#[test]
fn nothing_else_can_use_an_upload_that_is_being_received() {
    let begin = |store: &Store| {
        store
            .begin_upload(&store.key(b"k"), &SET, 6000, NOW)
            .unwrap()
    };
    let misuses: [fn(&Store, Upload); 5] = [
        |store, foreign| store.abort_upload(foreign),
        |store, foreign| _ = store.finish_upload(foreign, NOW),
        |store, mut foreign| _ = store.fill_upload(&mut foreign, b"b", NOW),
        |store, mut foreign| _ = store.receive_upload(&mut foreign, 1, &mut [], NOW, |_| 0),
        |store, _| _ = store.save_shard(0, crate::Checksums::Computed, NOW),
    ];
    for misuse in misuses {
        let foreign = begin(&store(&config(4)));
        let store = store(&config(4));
        let mut upload = begin(&store);
        let received = store.receive_upload(&mut upload, 6000, &mut [], NOW, |_| {
            assert!(panics(|| misuse(&store, foreign)));
            0
        });
        assert_eq!(received, Some((0, 0)));
        store.abort_upload(upload);
        store.check();
    }
}
