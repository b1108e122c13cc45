"""Changes that test the checker: the source of a module before and after each change.

The crate `inner` is internal. Its source is `INNER`.
"""

INNER = """
pub struct Moved { pub id: u8 }
impl Moved { pub fn new() -> Self { loop {} } }
pub struct Shrunk;
pub fn moved(_: Moved) {}
pub mod all { pub const ONE: u8 = 1; }
"""

RC = "std::rc::Rc<u8>"
UNEXPORTED = "mod p { pub struct S; impl S { pub fn get(&self) {} } } pub fn f() -> p::S { p::S }"

BREAKING = {
    "removed_function": ("pub fn f() {}", ""),
    "private_function": ("pub fn f() {}", "pub(crate) fn f() {}"),
    "hidden_function": ("pub fn f() {}", "#[doc(hidden)] pub fn f() {}"),
    "parameter_type": ("pub fn f(_: u8) {}", "pub fn f(_: u16) {}"),
    "return_type": ("pub fn f() -> u8 { 0 }", "pub fn f() -> Option<u8> { None }"),
    "lost_const": ("pub const fn f() {}", "pub fn f() {}"),
    "lost_async": ("pub async fn f() {}", "pub fn f() {}"),
    "new_unsafe": ("pub fn f() {}", "pub unsafe fn f() {}"),
    "new_bound": ("pub fn f<T>(_: T) {}", "pub fn f<T: Send>(_: T) {}"),
    "receiver": (
        "pub struct S; impl S { pub fn f(&self) {} }",
        "pub struct S; impl S { pub fn f(&mut self) {} }",
    ),
    "impl_bound": (
        "pub struct S<T>(T); impl<T> S<T> { pub fn f() {} }",
        "pub struct S<T>(T); impl<T: Copy> S<T> { pub fn f() {} }",
    ),
    "constant_type": ("pub const C: u8 = 0;", "pub const C: u16 = 0;"),
    "alias_type": ("pub type A = Vec<u8>;", "pub type A = Vec<u16>;"),
    "private_alias_type": ("type A = u8; pub fn f(_: A) {}", "type A = i8; pub fn f(_: A) {}"),
    "field_type": ("pub struct S { pub a: u8 }", "pub struct S { pub a: u16 }"),
    "new_field": ("pub struct S { pub a: u8 }", "pub struct S { pub a: u8, pub b: u8 }"),
    "new_private_field": ("pub struct S { pub a: u8 }", "pub struct S { pub a: u8, b: u8 }"),
    "new_tuple_field": ("pub struct S(pub u8);", "pub struct S(pub u8, u8);"),
    "lost_constructor": ("pub struct S;", "pub struct S {}"),
    "aliased_constructor": ("pub struct S(pub u8);", "pub struct N(pub u8); pub type S = N;"),
    "non_exhaustive_struct": ("pub struct S {}", "#[non_exhaustive] pub struct S {}"),
    "non_exhaustive_enum": ("pub enum E { A }", "#[non_exhaustive] pub enum E { A }"),
    "non_exhaustive_variant": ("pub enum E { A {} }", "pub enum E { #[non_exhaustive] A {} }"),
    "new_variant": ("pub enum E { A }", "pub enum E { A, B }"),
    "new_hidden_variant": ("pub enum E { A }", "pub enum E { A, #[doc(hidden)] B }"),
    "new_variant_field": ("pub enum E { A { a: u8 } }", "pub enum E { A { a: u8, b: u8 } }"),
    "discriminant": ("pub enum E { A = 1 }", "pub enum E { A = 2 }"),
    "lost_repr": ("#[repr(C)] pub struct S(u8);", "pub struct S(u8);"),
    "new_required_method": ("pub trait T {}", "pub trait T { fn f(&self); }"),
    "lost_default": ("pub trait T { fn f(&self) {} }", "pub trait T { fn f(&self); }"),
    "new_supertrait": ("pub trait T {}", "pub trait T: Send {}"),
    "lost_dyn": ("pub trait T {}", "pub trait T { fn f<A>(&self) {} }"),
    "lost_derive": ("#[derive(Clone, Debug)] pub struct S;", "#[derive(Debug)] pub struct S;"),
    "lost_impl_for_foreign_type": (
        "pub struct S; impl From<S> for u8 { fn from(_: S) -> u8 { 0 } }",
        "pub struct S;",
    ),
    "lost_blanket_impl": ("pub trait T {} impl<A: Copy> T for A {}", "pub trait T {}"),
    "left_blanket_impl": (
        "pub trait T {} pub struct S; trait P {} impl<A: P> T for A {} impl P for S {}",
        "pub trait T {} pub struct S; trait P {} impl<A: P> T for A {}",
    ),
    "associated_type": (
        "pub trait T { type A; } impl T for u8 { type A = u8; }",
        "pub trait T { type A; } impl T for u8 { type A = i8; }",
    ),
    "lost_send": ("pub struct S(u8);", "pub struct S(std::sync::MutexGuard<'static, u8>);"),
    "lost_sync": ("pub struct S(u8);", "pub struct S(std::cell::Cell<u8>);"),
    "lost_unpin": ("pub struct S(u8);", "pub struct S(std::marker::PhantomPinned);"),
    "lost_unwind_safe": ("pub struct S(u8);", "pub struct S(&'static mut u8);"),
    "generic_lost_send": ("pub struct S<T>(T);", f"pub struct S<T>(T, {RC});"),
    "unexported_lost_method": (UNEXPORTED, UNEXPORTED.replace("pub fn get", "fn get")),
    "moved_and_lost_method": (
        "pub struct Shrunk; impl Shrunk { pub fn f() {} }",
        "pub use inner::Shrunk;",
    ),
    "split_type": ("pub struct A {} pub use A as B;", "pub struct A {} pub struct B {}"),
    "namesake": (
        "pub struct S; pub mod m { pub struct S; } pub fn f(_: S) {}",
        "pub struct S; pub mod m { pub struct S; } pub fn f(_: m::S) {}",
    ),
}

COMPATIBLE = {
    "new_items": ("", "pub fn f() {} pub struct S; pub mod m {}"),
    "parameter_name": ("pub fn f(a: u8) {}", "pub fn f(b: u8) {}"),
    "generic_spelling": (
        "pub fn f<'a, A: Send + Copy>(_: &'a A) {}",
        "pub fn f<'b, B>(_: &'b B) where B: Copy + Send {}",
    ),
    "self_spelling": (
        "pub struct S; impl S { pub fn f() -> S { S } }",
        "pub struct S; impl S { pub fn f() -> Self { S } }",
    ),
    "expanded_alias": (
        "pub fn f(_: Result<u8, String>) {}",
        "type R<T, E = String> = Result<T, E>; pub fn f(_: R<u8>) {}",
    ),
    "deprecation": ("pub fn f() {}", "#[deprecated] pub fn f() {}"),
    "gained_const": ("pub fn f() {}", "pub const fn f() {}"),
    "gained_traits": (f"pub struct S({RC});", "#[derive(Clone)] pub struct S(u8);"),
    "field_order": (
        "pub struct S { pub a: u8, pub b: u8 }",
        "pub struct S { pub b: u8, pub a: u8 }",
    ),
    "field_of_opaque_struct": ("pub struct S { a: u8 }", "pub struct S { a: u8, pub b: u8 }"),
    "field_of_non_exhaustive_struct": (
        "#[non_exhaustive] pub struct S {}",
        "#[non_exhaustive] pub struct S { pub a: u8 }",
    ),
    "growth_of_non_exhaustive_enum": (
        "#[non_exhaustive] pub enum E { #[non_exhaustive] A { a: u8 } }",
        "#[non_exhaustive] pub enum E { B, #[non_exhaustive] A { a: u8, b: u8 } }",
    ),
    "became_exhaustive": (
        "#[non_exhaustive] pub enum E { #[non_exhaustive] A { a: u8 } }",
        "pub enum E { A { a: u8 } }",
    ),
    "provided_method": ("pub trait T {}", "pub trait T { fn f(&self) {} }"),
    "gained_default": ("pub trait T { fn f(&self); }", "pub trait T { fn f(&self) {} }"),
    "method_of_sealed_trait": (
        "mod p { pub trait Sealed {} } pub trait T: p::Sealed {}",
        "mod p { pub trait Sealed {} } pub trait T: p::Sealed { fn f(&self); }",
    ),
    "removed_hidden_function": ("#[doc(hidden)] pub fn f() {}", ""),
    "impl_for_private_type": ("pub trait T {} struct P; impl T for P {}", "pub trait T {}"),
    "impl_became_blanket_impl": (
        "pub trait T {} pub struct S; impl T for S {}",
        "pub trait T {} pub struct S; trait P {} impl P for S {} impl<A: P> T for A {}",
    ),
    "moved_to_module": (
        "pub mod m { pub struct S; } pub fn f(_: m::S) {}",
        "pub struct S; pub mod m { pub use super::S; } pub fn f(_: S) {}",
    ),
    "moved_to_internal_crate": (
        "pub struct Moved { pub id: u8 } impl Moved { pub fn new() -> Self { loop {} } }"
        "pub fn moved(_: Moved) {} pub mod all { pub const ONE: u8 = 1; }",
        "pub use inner::{Moved, moved}; pub mod all { pub use inner::all::*; }",
    ),
    "renamed_with_reexport": (
        "pub struct Old; pub fn f(_: Old) {}",
        "pub struct New; pub use New as Old; pub fn f(_: New) {}",
    ),
    "renamed_with_alias": (
        "pub struct Old<T>(T); impl<T> Old<T> { pub fn g(self) {} } pub fn f(_: Old<u8>) {}",
        "pub struct New<T>(T); impl<T> New<T> { pub fn g(self) {} } pub fn f(_: New<u8>) {}"
        "#[deprecated] pub type Old<T> = New<T>;",
    ),
    "unexported_renamed": (UNEXPORTED, UNEXPORTED.replace("S", "Renamed")),
    "unexported_exported": (UNEXPORTED, f"{UNEXPORTED} pub use p::S;"),
    "cyclic_reexport": ("pub mod m {}", "pub mod m { pub use super::*; }"),
}
