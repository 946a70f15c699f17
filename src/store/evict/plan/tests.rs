//! The planner's decisions, as tables.

use super::Step::*;
use super::ranking::{ClassView, Demand, Ranking};
use super::{Mode, Mover, Situation, Spare, Step};
use crate::memory::ids::{ByChunkClass, ChunkClassId};

const STEADY: Situation = Situation {
    mode: Mode::Balancing,
    mover: Mover::Idle,
    spare: Spare::None,
    is_cooling_down: false,
    is_search_due: false,
};

/// The steps if each of them fails.
fn steps(situation: Situation) -> Vec<Step> {
    let next = |last: &Step| (*last < Wait).then(|| situation.next_step(*last));
    std::iter::successors(Some(Begin), next).skip(1).collect()
}

#[test]
#[rustfmt::skip]
fn each_situation_has_its_order_of_steps() {
    let cooling = Situation { is_cooling_down: true, is_search_due: true, ..STEADY };
    let full = Situation { mode: Mode::NoEviction, is_search_due: true, ..STEADY };
    let table: [(Situation, &[Step]); 10] = [
        (STEADY, &[EvictUnproven, Trade, EvictProven, TakeAnyPage, Fail]),
        (
            Situation { spare: Spare::Some, is_search_due: true, ..STEADY },
            &[TakeSpare, TradeEarly, EvictUnproven, Trade, EvictProven, TakeAnyPage, Fail],
        ),
        (
            Situation { spare: Spare::Some, ..cooling },
            &[EvictUnproven, TakeFreePage, Trade, EvictProven, TakeAnyPage, Fail],
        ),
        (
            Situation { spare: Spare::Ample, ..cooling },
            &[TakeSpare, EvictUnproven, TakeFreePage, Trade, EvictProven, TakeAnyPage, Fail],
        ),
        (Situation { mover: Mover::Awaitable, spare: Spare::Ample, ..STEADY }, &[ContinueEvacuation, Wait]),
        (
            Situation { mover: Mover::Busy, is_search_due: true, ..STEADY },
            &[ContinueEvacuation, EvictUnproven, EvictProven, Wait],
        ),
        (
            Situation { mode: Mode::FixedPages, is_search_due: true, ..STEADY },
            &[EvictUnproven, EvictProven, TakeAnyPage, Fail],
        ),
        (full, &[FreeExpired, Fail]),
        (Situation { spare: Spare::Some, ..full }, &[TakeSpare, FreeExpired, Fail]),
        (Situation { mover: Mover::Awaitable, ..full }, &[ContinueEvacuation, FreeExpired, Wait]),
    ];
    for (situation, expected) in table {
        assert_eq!(steps(situation), expected, "{situation:?}");
    }
}

const fn stale(staleness: f64) -> ClassView {
    ClassView {
        goes_first: false,
        is_large: true,
        staleness: Some(staleness),
        pages: 10,
    }
}

/// Returns the number of the best donor, and the numbers of the classes that were viewed.
fn search(
    ranking: &mut Ranking,
    demand: Demand,
    views: &ByChunkClass<Option<ClassView>>,
) -> (Option<usize>, Vec<usize>) {
    let number = |id: ChunkClassId| views.ids().position(|other| other == id).unwrap();
    let viewed = std::cell::RefCell::new(Vec::new());
    let best = ranking.best_donor(demand, |id| {
        viewed.borrow_mut().push(number(id));
        views[id]
    });
    (best.map(number), viewed.into_inner())
}

#[test]
#[rustfmt::skip]
fn the_best_donor_is_the_greatest_view_that_meets_the_demand() {
    let any = Demand::Any;
    let recent = ClassView { staleness: None, ..stale(0.0) };
    let small = ClassView { is_large: false, ..stale(9.0) };
    for (demand, views, expected) in [
        (any, [Some(stale(5.0)), Some(stale(3.0))], Some(0)),
        (any, [Some(stale(5.0)), Some(stale(5.0))], Some(1)),
        (any, [Some(ClassView { pages: 11, ..stale(5.0) }), Some(stale(5.0))], Some(0)),
        (any, [Some(stale(0.0)), Some(small)], Some(0)),
        (any, [Some(recent), Some(small)], Some(1)),
        (any, [Some(ClassView { goes_first: true, ..small }), Some(stale(f64::INFINITY))], Some(0)),
        (any, [Some(recent), None], None),
        (Demand::StalerThan(4.0), [Some(stale(6.0)), Some(stale(5.0))], Some(0)),
        (Demand::StalerThan(4.0), [Some(stale(6.0)), Some(ClassView { goes_first: true, ..stale(5.0) })], Some(0)),
        (Demand::StalerThan(5.0), [Some(stale(5.0)), Some(stale(3.0))], None),
        (Demand::StalerThan(0.0), [Some(stale(0.0)), Some(recent)], None),
    ] {
        let views: ByChunkClass<_> = views.into_iter().collect();
        let (best, _) = search(&mut Ranking::new(&views), demand, &views);
        assert_eq!(best, expected, "{demand:?} {views:?}");
    }
}

#[test]
fn a_trade_views_only_the_classes_that_can_win() {
    let views: ByChunkClass<_> = [1.0, 7.0, 9.0].map(stale).map(Some).into_iter().collect();
    let mut ranking = Ranking::new(&views);
    let demand = Demand::StalerThan(5.0);
    assert_eq!(
        search(&mut ranking, demand, &views),
        (Some(2), vec![2, 1, 0])
    );
    assert_eq!(search(&mut ranking, demand, &views), (Some(2), vec![2]));
    ranking.skip(ChunkClassId::new(2));
    assert_eq!(search(&mut ranking, demand, &views), (Some(1), vec![1]));
    ranking.reset();
    assert_eq!(
        search(&mut ranking, demand, &views),
        (Some(2), vec![2, 1, 0])
    );
}
