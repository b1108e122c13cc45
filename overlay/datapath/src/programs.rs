//! The eBPF programs. Each has a folder with its C source and its maps.

pub(crate) mod balancer;
pub(crate) mod connection_table;
pub mod fast_path;
pub mod outcomes;
pub(crate) mod policy;
pub(crate) mod port_filter;
pub mod probe_reply;
pub(crate) mod return_path;

use crate::bpf::program::Spec;

/// On each link, the programs' filters are attached in this order.
pub(crate) static ALL: &[&Spec] =
    &[&port_filter::SPEC, &policy::SPEC, &return_path::SPEC, &balancer::SPEC, &fast_path::SPEC];

#[cfg(test)]
mod tests {

    use std::collections::BTreeSet;

    use weft_collections::SortedSet;

    use super::*;
    use crate::bpf::desired::{Desired, FastPathMode, LocalVtep};
    use crate::bpf::map::{CType, c_struct};
    use crate::bpf::{btf, object};

    /// In unit tests, opening a map compares its types with the object's.
    #[test]
    fn all_map_types_match_the_objects_btf_as_root() {
        let own = LocalVtep { address: [192, 0, 2, 1].into(), port: 4789 };
        let desired = Desired { fast_path: FastPathMode::On(own), ..Desired::default() };
        for spec in ALL {
            let previous = (&SortedSet::new(), "unused".as_ref());
            object::load(spec, previous, &desired, &BTreeSet::new()).unwrap();
        }
    }

    #[test]
    fn swapped_fields_do_not_match_the_objects_btf() {
        c_struct! {
            struct Right { network: u32, index: u32 }
            struct Swapped { index: u32, network: u32 }
        }
        let [key, _] = btf::of_map(policy::SPEC.object, "links_v1");
        assert_eq!(key, Right::layout());
        assert_ne!(key, Swapped::layout());
    }
}
