//! Who is called what in each network, and what a DNS query is answered.
//!
//! [`Directory`] is all that a resolver was told: in a [`Book`] what the tables of the networks
//! say, and beside it the sandboxes it serves. [`answer`] reads a query and writes the answer, or
//! leaves it to whoever is behind. Nothing here has I/O or a clock.

mod answer;
mod compat;
mod directory;
mod query;
mod search;
mod update;
mod view;
mod zone;

pub use answer::{Asker, Transport, answer, deny, fail};
pub use compat::Told;
pub use directory::{Behind, Directory, Host, Sandbox};
pub use query::{addresses, ask, unqualify};
pub use update::Update;
pub use view::{Inspection, View, ViewNetwork};
pub use zone::{Book, Called, InNetwork, Served, TASKS};
