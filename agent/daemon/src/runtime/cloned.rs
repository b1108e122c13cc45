//! Creates components from the handles that they share.

/// Builds a struct from clones of the variables that are named like its fields, or, after
/// `source =>`, from clones of that value's fields. Ordinary fields may follow a semicolon.
macro_rules! cloned {
    ($type:ident { $($field:ident),* $(; $($other:tt)*)? }) => {
        $type { $($field: $field.clone(),)* $($($other)*)? }
    };
    ($source:ident => $type:ident { $($field:ident),* $(; $($other:tt)*)? }) => {
        $type { $($field: $source.$field.clone(),)* $($($other)*)? }
    };
}
pub(crate) use cloned;
