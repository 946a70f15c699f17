//! Seeded random numbers, uniform or by Zipf's law.

/// splitmix64: small and fast, and the same seed gives the same run.
#[derive(Clone, Debug)]
pub struct Random(u64);

/// The finalizer of splitmix64, a bijection.
pub(super) fn mix(number: u64) -> u64 {
    let mut mixed = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

impl Random {
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub fn draw(&mut self) -> u64 {
        let drawn = mix(self.0);
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        drawn
    }

    /// A number below `bound`, which must not be 0. The bias is below `bound` / 2^64.
    pub fn below(&mut self, bound: u64) -> u64 {
        let wide = u128::from(self.draw()) * u128::from(bound);
        (wide >> 64) as u64
    }

    /// A number from `low` to `high`, both included.
    pub fn between(&mut self, low: u32, high: u32) -> u32 {
        let more = self.below(u64::from(high - low) + 1);
        low + u32::try_from(more).unwrap_or(0)
    }

    /// A number from 0, inclusive, to 1, exclusive.
    pub fn fraction(&mut self) -> f64 {
        // A double has 53 bits of precision.
        (self.draw() >> 11) as f64 / (1_u64 << 53) as f64
    }
}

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
    fn numbers_below_a_bound_are_uniform() {
        let mut random = Random::new(1);
        let mut counts = [0_u32; 10];
        for _ in 0..100_000 {
            counts[usize::try_from(random.below(10)).expect("small")] += 1;
            assert!((0.0..1.0).contains(&random.fraction()));
        }
        assert!(
            counts.iter().all(|count| (9_500..10_500).contains(count)),
            "{counts:?}"
        );
    }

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
