//! The memcached version that a server reports, which tells the client what defects to allow for.

/// Major, minor and patch number. Every larderd reports 1.6.45 or newer.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct ServerVersion(pub(crate) u32, pub(crate) u32, pub(crate) u32);

impl ServerVersion {
    /// The first version with the meta commands. 1.5.19 to 1.5.22 have a draft with another syntax.
    pub(crate) const META: Self = Self(1, 6, 0);

    /// Ignores a packager's suffix, as in `1.6.45_2`.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split(|letter: char| !letter.is_ascii_digit());
        let mut number = || parts.next()?.parse().ok();
        Some(Self(number()?, number()?, number()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_as_numbers() {
        assert!(ServerVersion::parse("1.6.9") < ServerVersion::parse("1.6.18"));
        assert_eq!(
            ServerVersion::parse("1.4.25 Ubuntu"),
            Some(ServerVersion(1, 4, 25))
        );
        assert_eq!(ServerVersion::parse("UNKNOWN"), None);
    }
}
