//! Enums that are written as one lowercase word in YAML, JSON and flags.

use thiserror::Error;

/// A word that is not one of an enum's values.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("invalid value `{found}`, expected one of: {}", expected.join(", "))]
pub struct KeywordError {
    pub(crate) found: String,
    pub(crate) expected: Vec<&'static str>,
}

/// Defines an enum with `ALL`, `as_str`, `Display`, `FromStr` and serde support.
macro_rules! keywords {
    ($(#[$meta:meta])* $name:ident { $($(#[$variant_meta:meta])* $variant:ident = $word:literal,)+ }) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
        $(#[$meta])*
        pub enum $name {
            $($(#[$variant_meta])* #[serde(rename = $word)] $variant,)+
        }

        impl $name {
            pub const ALL: [Self; [$($word),+].len()] = [$(Self::$variant),+];

            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $word,)+
                }
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(self.as_str())
            }
        }

        impl std::str::FromStr for $name {
            type Err = $crate::config::KeywordError;

            /// Parses a keyword. Hyphens may replace underscores, as is usual in flag values.
            fn from_str(text: &str) -> Result<Self, Self::Err> {
                match text.replace('-', "_").as_str() {
                    $($word => Ok(Self::$variant),)+
                    _ => Err($crate::config::KeywordError { found: text.to_owned(), expected: vec![$($word),+] }),
                }
            }
        }
    };
}
pub(super) use keywords;
