//! What went through the tunnels of networks.

use std::collections::BTreeMap;

use weft_api::{NetworkId, Vni};

use super::Executor;
use crate::names;
use crate::netlink::error::NetlinkError;
use crate::netlink::fast_path::{self, Shortcut};
use crate::netlink::namespace;
use crate::netlink::traffic::{self, Tunnelled};

impl Executor {
    /// Reads what went through the tunnels of networks to other hosts and came from them, by the
    /// VXLAN devices and by the shortcut. A network that is not built here has no tunnels.
    ///
    /// # Errors
    /// When the kernel refuses to tell.
    pub async fn tunnel_traffic(
        &mut self,
        networks: &[(NetworkId, Vec<Vni>)],
    ) -> Result<BTreeMap<NetworkId, Tunnelled>, NetlinkError> {
        let mut all = BTreeMap::new();
        for (id, vnis) in networks {
            let name = names::namespace(*id);
            if !namespace::is_pinned(self.pin_path(&name)) {
                continue;
            }
            let mut sum = Tunnelled::default();
            for vni in vnis {
                if let Err(error) = self.add_traffic(&name, *vni, &mut sum).await {
                    if error.lost_answers() {
                        self.connections.reset();
                    }
                    return Err(error);
                }
            }
            all.insert(*id, sum);
        }
        Ok(all)
    }

    async fn add_traffic(
        &mut self,
        namespace: &str,
        vni: Vni,
        sum: &mut Tunnelled,
    ) -> Result<(), NetlinkError> {
        let both = self.connections.both(namespace).await?;
        let network = &mut both.network.connection;
        sum.device += traffic::of(network, &names::vxlan(vni)).await?;
        if let Some(own) = self.shortcut.as_ref().map(Shortcut::address) {
            let by_shortcut = fast_path::traffic(both.host, network, (own, vni)).await?;
            *sum.shortcut.get_or_insert_default() += by_shortcut;
        }
        Ok(())
    }
}
