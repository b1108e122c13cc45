//! The conversions with which serde stores a type as its text form.

use std::num::ParseIntError;

use crate::labels::Labels;
use crate::ports::{Port, PortError, Ports};
use crate::selector::{Selector, SelectorError};

macro_rules! serialised_as_text {
    ($($type:ty: $error:ty),*) => {$(
        impl TryFrom<String> for $type {
            type Error = $error;

            fn try_from(text: String) -> Result<Self, $error> {
                text.parse()
            }
        }

        impl From<$type> for String {
            fn from(value: $type) -> Self {
                value.to_string()
            }
        }
    )*};
}

serialised_as_text!(Labels: ParseIntError, Selector: SelectorError);
serialised_as_text!(Port: PortError, Ports: PortError);
