//! Seeded random numbers, uniform or by Zipf's law.

pub use crate::util::random::Random;
pub(super) use crate::util::random::mix;

/// Zipf distribution: number n has a probability proportional to 1 / (n + 1)^exponent.
///
/// Rejection-inversion sampling (W. Hoermann and G. Derflinger, 1996): needs no table, and takes the same time for any
/// count.
#[derive(Clone, Copy, Debug)]
pub struct Zipf {
    count: f64,
    exponent: f64,
    /// Lower and upper bound of the integral of the weight function. Each draw picks a uniform number between them.
    low: f64,
    high: f64,
    /// A draw is rounded to the nearest rank. If it is at most this far below that rank, it is accepted without the
    /// full rejection test.
    accept: f64,
}

impl Zipf {
    /// For `count` numbers and an `exponent` above zero.
    pub fn new(count: u64, exponent: f64) -> Self {
        let mut zipf = Self {
            count: count as f64,
            exponent,
            low: 0.0,
            high: 0.0,
            accept: 0.0,
        };
        zipf.low = zipf.integral(1.5) - 1.0;
        zipf.high = zipf.integral(zipf.count + 0.5);
        zipf.accept = 2.0 - zipf.inverse(zipf.integral(2.5) - zipf.weight(2.0));
        zipf
    }

    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "a whole number between 1 and the count"
    )]
    pub fn draw(&self, random: &mut Random) -> u64 {
        loop {
            let area = self.high + random.fraction() * (self.low - self.high);
            let exact = self.inverse(area);
            let rank = exact.round().clamp(1.0, self.count);
            if rank - exact <= self.accept || area >= self.integral(rank + 0.5) - self.weight(rank)
            {
                return rank as u64 - 1;
            }
        }
    }

    fn weight(&self, rank: f64) -> f64 {
        (-self.exponent * rank.ln()).exp()
    }

    /// Integral of the weight: (x^(1-e) - 1) / (1-e), or its limit if e is near 1.
    fn integral(&self, x: f64) -> f64 {
        let log = x.ln();
        let power = (1.0 - self.exponent) * log;
        if power.abs() < 1e-8 {
            log * (1.0 + power / 2.0)
        } else {
            power.exp_m1() / power * log
        }
    }

    fn inverse(&self, area: f64) -> f64 {
        let power = (area * (1.0 - self.exponent)).max(-1.0);
        if power.abs() < 1e-8 {
            (area * (1.0 - power / 2.0)).exp()
        } else {
            (power.ln_1p() / power * area).exp()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probabilities_follow_the_exponent() {
        for exponent in [0.5, 0.9, 1.0, 1.1, 2.0] {
            let zipf = Zipf::new(1000, exponent);
            let mut random = Random::new(7);
            let mut counts = vec![0_f64; 1000];
            let draws = 400_000;
            for _ in 0..draws {
                counts[usize::try_from(zipf.draw(&mut random)).expect("below the count")] += 1.0;
            }
            let sum: f64 = (1..=1000).map(|rank| f64::from(rank).powf(-exponent)).sum();
            for rank in [1, 2, 3, 10, 100] {
                let expected = f64::from(draws) * f64::from(rank).powf(-exponent) / sum;
                let seen = counts[rank as usize - 1];
                let spread = 6.0 * expected.sqrt() + 1.0;
                assert!(
                    (seen - expected).abs() < spread,
                    "exponent {exponent}, rank {rank}: {seen}, not {expected}"
                );
            }
        }
    }

    #[test]
    fn a_single_key_is_always_drawn() {
        let zipf = Zipf::new(1, 1.0);
        let mut random = Random::new(3);
        assert!((0..1000).all(|_| zipf.draw(&mut random) == 0));
    }
}
