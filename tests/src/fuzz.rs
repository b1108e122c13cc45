//! Fuzz targets. A target takes arbitrary bytes and panics if an invariant is violated. `fuzz/`
//! runs the targets under libFuzzer, and a test replays their corpora.

mod formats;
mod introduction;
mod invitation;
mod lookup;
mod member;
mod messages;
mod operations;

pub use formats::{cluster_records, cni, config, plugin, policy, record, token};
pub use introduction::introduction;
pub use invitation::invitation;
pub use lookup::lookup;
pub use member::member;
pub use messages::{datagram, frame, state};
pub use operations::{nodes, tables};

/// A fuzz target.
pub type Target = fn(&[u8]);

/// All targets by name. A target's corpus has the same name.
pub const TARGETS: [(&str, Target); 16] = [
    ("cluster_records", cluster_records),
    ("cni", cni),
    ("config", config),
    ("datagram", datagram),
    ("frame", frame),
    ("introduction", introduction),
    ("invitation", invitation),
    ("lookup", lookup),
    ("member", member),
    ("nodes", nodes),
    ("plugin", plugin),
    ("policy", policy),
    ("record", record),
    ("state", state),
    ("tables", tables),
    ("token", token),
];
