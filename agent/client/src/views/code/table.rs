//! The macro that turns the table of codes into [`Code`](super::Code) and
//! [`Condition`](super::Condition).

/// Expands to its second argument. The first one only selects a repetition of the table's row.
macro_rules! for_each {
    ($selector:ident, $($result:tt)*) => { $($result)* };
}

/// Expands to whether an optional part of the table's row is present.
macro_rules! is_present {
    () => {
        false
    };
    ($part:ident) => {
        true
    };
}

/// Declares the codes. The module `code` describes the syntax of a row.
macro_rules! codes {
    ($(
        $(#[doc = $meaning:literal])+
        $code:ident $(($name:ident $(, $network:ident)?))?: $kind:ident,
        $check:literal $(+ $suffix:ident)? $(, explained by $($causes:ident)|+)?;
    )+) => {
        /// Identifies what a finding reports. The serialised names are released.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(rename_all = "snake_case")]
        pub enum Code {
            $($(#[doc = $meaning])+ $code,)+
        }

        /// A [`Code`] with the names that its subject requires: the object's, then its network's.
        #[derive(Debug, Clone, Copy)]
        pub enum Condition<'a> {
            $(
                $(#[doc = $meaning])+
                $code $((for_each!($name, &'a str) $(, for_each!($network, &'a str))?))?,
            )+
        }

        impl Code {
            /// All codes, in the order of the table.
            pub const ALL: &[Self] = &[$(Self::$code),+];

            /// Returns the code's row of the table.
            pub const fn row(self) -> &'static Row {
                const ROWS: &[Row] = &[$(Row {
                    subject: SubjectKind::$kind,
                    is_named: is_present!($($name)?),
                    check: $check,
                    check_has_name: is_present!($($suffix)?),
                    explained_by: &[$($($causes),+)?],
                }),+];
                &ROWS[self as usize]
            }
        }

        impl<'a> Condition<'a> {
            /// Returns the code, and the names of the object and of its network.
            fn parts(self) -> (Code, &'a str, Option<&'a str>) {
                let (mut name, mut network) = ("", None);
                let code = match self {
                    $(Self::$code $(($name $(, $network)?))? => {
                        $(name = $name; $(network = Some($network);)?)?
                        Code::$code
                    })+
                };
                (code, name, network)
            }
        }
    };
}

pub(super) use {codes, for_each, is_present};
