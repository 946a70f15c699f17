//! A sliding window over the uptime, with one value for each step in which something was recorded.
//!
//! A value either sums up its step, which [`Window::since`] reads, or is a reading of running totals, which
//! [`Window::baseline`] reads. Steps begin at multiples of their length, so those of different windows line up.

use std::collections::VecDeque;

/// Keeps the steps of `STEP_S` seconds that cover the last `LENGTH_S` seconds.
#[derive(Clone, Debug, Default)]
pub(crate) struct Window<T, const STEP_S: u32, const LENGTH_S: u32> {
    /// Oldest first, each with the uptime at which it was created.
    steps: VecDeque<(u32, T)>,
}

impl<T, const STEP_S: u32, const LENGTH_S: u32> Window<T, STEP_S, LENGTH_S> {
    /// The value of the current step. If the clock was set back, that is the latest step.
    pub(crate) fn entry_with(&mut self, now_s: u32, create: impl FnOnce() -> T) -> &mut T {
        if self
            .steps
            .back()
            .is_none_or(|(at_s, _)| at_s / STEP_S < now_s / STEP_S)
        {
            self.steps
                .drain(..self.baseline_index(now_s.saturating_sub(LENGTH_S)));
            self.steps.push_back((now_s, create()));
        }
        &mut self.steps.back_mut().expect("the step exists").1
    }

    pub(crate) fn entry(&mut self, now_s: u32) -> &mut T
    where
        T: Default,
    {
        self.entry_with(now_s, T::default)
    }

    /// The steps from the one that contains `first_s` on, oldest first.
    pub(crate) fn since(&self, first_s: u32) -> impl DoubleEndedIterator<Item = (u32, &T)> {
        let steps = self.steps.range(self.count_before(first_s / STEP_S)..);
        steps.map(|(at_s, value)| (*at_s, value))
    }

    /// The steps of the whole window, oldest first.
    pub(crate) fn recent(&self, now_s: u32) -> impl DoubleEndedIterator<Item = (u32, &T)> {
        self.since(now_s.saturating_sub(LENGTH_S))
    }

    /// The latest step that is not after `first_s`, or else the oldest.
    pub(crate) fn baseline(&self, first_s: u32) -> Option<&(u32, T)> {
        self.steps.get(self.baseline_index(first_s))
    }

    /// Removes the steps before the one that contains `first_s`.
    pub(crate) fn take_before(&mut self, first_s: u32) -> impl Iterator<Item = (u32, T)> {
        self.steps.drain(..self.count_before(first_s / STEP_S))
    }

    fn baseline_index(&self, first_s: u32) -> usize {
        self.count_before((first_s / STEP_S).saturating_add(1))
            .saturating_sub(1)
    }

    fn count_before(&self, step: u32) -> usize {
        self.steps.partition_point(|(at_s, _)| at_s / STEP_S < step)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_has_whole_steps_and_is_bounded_however_the_clock_moves() {
        let mut window = Window::<u32, 10, 60>::default();
        for now_s in (3..=1004).chain([1004; 100]).chain(500..600) {
            *window.entry(now_s) += 1;
            assert!(window.steps.len() <= 7);
        }
        let sum = |now_s| window.recent(now_s).map(|(_, count)| count).sum::<u32>();
        assert_eq!([1004, 1069, 1070].map(sum), [265, 205, 0]);
    }

    #[test]
    fn the_baseline_outlasts_a_gap() {
        let mut window = Window::<u32, 10, 60>::default();
        for now_s in [13, 14, 25, 900] {
            window.entry_with(now_s, || now_s);
        }
        let baseline = |first_s| window.baseline(first_s).unwrap().1;
        assert_eq!([0, 840, 900].map(baseline), [25, 25, 900]);
    }
}
