//! Reproducible random choices.

pub struct SeededRandom(u64);

impl SeededRandom {
    pub fn from_seed(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    /// A number from 0 to `bound - 1`.
    pub fn below(&mut self, bound: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        usize::try_from((self.0 >> 11) % bound as u64).expect("less than bound")
    }

    /// A value that cannot be compressed.
    pub fn noise(&mut self, size: usize) -> Vec<u8> {
        (0..size)
            .map(|_| self.below(256).to_le_bytes()[0])
            .collect()
    }

    pub fn of<'a>(&mut self, words: &[&'a str]) -> &'a str {
        words[self.below(words.len())]
    }

    /// A random subset of the words, each with a leading space. The order is rotated.
    pub fn some(&mut self, words: &[&str]) -> String {
        let mut text = String::new();
        let start = self.below(words.len());
        for index in 0..words.len() {
            if self.below(3) == 0 {
                text.push(' ');
                text.push_str(words[(start + index) % words.len()]);
            }
        }
        text
    }

    /// Random printable text, which the store cannot compress unless other values repeat it.
    pub fn text(&mut self, size: usize) -> String {
        let mut byte = || b'!' + u8::try_from(self.below(94)).expect("less than 94");
        (0..size).map(|_| char::from(byte())).collect()
    }
}
