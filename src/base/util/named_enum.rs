//! Macro for enums whose variants have string names in options, stats and replies.

/// Declares an enum with an `ALL` array of its variants, and a `name` method that returns each variant's string.
#[macro_export]
macro_rules! named_enum {
    ($(#[$attribute:meta])* $visibility:vis enum $type:ident { $($(#[$doc:meta])* $member:ident = $name:expr,)* }) => {
        $(#[$attribute])*
        #[derive(Clone, Copy, Debug, Eq, PartialEq)]
        $visibility enum $type {
            $($(#[$doc])* $member,)*
        }

        impl $type {
            #[allow(dead_code, reason = "not every enum is listed")]
            $visibility const ALL: [Self; [$($name),*].len()] = [$(Self::$member),*];

            $visibility const fn name(self) -> &'static str {
                match self {
                    $(Self::$member => $name,)*
                }
            }
        }
    };
}

pub use named_enum;
