//! Reads the installed contents of one of Weft's tables.

use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use weft_collections::SortedMap;

use super::message::{Attributes, Family, NftMessage, Verb, each, find_number, find_text};
use super::set::{self, Set};
use super::table::{Hook, TableId};
use super::{Firewall, NetlinkError, rule};

/// How often a listing is repeated while it is unstable.
const LISTINGS_MAX: usize = 4;
/// The kernel increases the generation before it completes a commit, so a listing in between can
/// be outdated. This bounds the time for which such a listing is used.
const CACHED_FOR: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct InstalledTable {
    /// `None` if the table does not exist. The contents of a table with a flag, such as `dormant`
    /// or `owner`, are not read.
    pub(super) flags: Option<u32>,
    pub(super) chains: SortedMap<String, InstalledChain>,
    pub(super) sets: SortedMap<String, Set>,
}

#[derive(Debug, Default)]
pub(super) struct InstalledChain {
    pub(super) hook: Option<Hook>,
    pub(super) drops: bool,
    pub(super) rules: Vec<InstalledRule>,
}

#[derive(Debug)]
pub(super) struct InstalledRule {
    pub(super) handle: u64,
    pub(super) comment: String,
    /// `None` if the rule has no tag, for example because another program wrote it.
    pub(super) tag: Option<u64>,
}

impl InstalledTable {
    /// The comments of a chain's rules. A missing chain has none.
    pub(super) fn comments(&self, chain: &str) -> impl Iterator<Item = &str> {
        let rules = self.chains.get(chain).map_or(&[][..], |chain| &chain.rules);
        rules.iter().map(|rule| rule.comment.as_str())
    }
}

/// The last listing of each table, with its ruleset generation and time.
pub(super) type Listings = SortedMap<TableId, (u32, Instant, Arc<InstalledTable>)>;

/// Reads a table. While no program commits a transaction, this takes one request.
pub(super) async fn read(
    firewall: &mut Firewall,
    table: &TableId,
) -> Result<Arc<InstalledTable>, NetlinkError> {
    let mut before = generation(firewall).await?;
    if let Some((generation, time, listing)) = firewall.listings.get(table)
        && *generation == before
        && time.elapsed() < CACHED_FOR
    {
        return Ok(Arc::clone(listing));
    }
    firewall.listings.remove(table);
    let mut last = None;
    for _ in 0..LISTINGS_MAX {
        last = list(firewall, table).await?.map(Arc::new);
        let after = generation(firewall).await?;
        let is_stable = std::mem::replace(&mut before, after) == after;
        if let Some(listing) = last.as_ref().filter(|_| is_stable) {
            // A table vanishes with its owner, and a chain with its link, without a commit.
            if listing.flags.is_none_or(|flags| flags == 0 && table.family != Family::Netdev) {
                firewall.listings.insert(table.clone(), (after, Instant::now(), listing.clone()));
            }
            break;
        }
    }
    last.ok_or_else(|| NetlinkError::Overrun { doing: format!("list table `{table}`") })
}

pub(super) async fn generation(firewall: &mut Firewall) -> Result<u32, NetlinkError> {
    let doing = || "read the nftables ruleset generation".to_owned();
    let get = NftMessage::new(Verb::GetGeneration, Family::Any, Attributes::default());
    let responses = firewall.socket.request(doing, (get, 0)).await?;
    let found = responses.iter().find_map(|response| response.number(1));
    found.ok_or_else(|| NetlinkError::Overrun { doing: doing() })
}

/// `None` if a commit to another table made the kernel skip a chain.
async fn list(
    firewall: &mut Firewall,
    table: &TableId,
) -> Result<Option<InstalledTable>, NetlinkError> {
    let found = dump(firewall, Verb::GetTable, table, Attributes::default()).await?;
    let flags = found.first().map(|message| message.number(2).unwrap_or(0));
    let mut installed = InstalledTable { flags, ..InstalledTable::default() };
    if flags != Some(0) {
        return Ok(Some(installed));
    }
    for chain in dump(firewall, Verb::GetChain, table, table.attribute()).await? {
        let found =
            InstalledChain { hook: hook(&chain), drops: rule::drops(&chain), rules: vec![] };
        installed.chains.extend(chain.text(3).map(|name| (name.to_owned(), found)));
    }
    for message in dump(firewall, Verb::GetRule, table, table.attribute()).await? {
        let chain = message.text(2).and_then(|name| installed.chains.get_mut(name));
        let handle = message.attribute(3).and_then(rule::handle);
        let Some((chain, handle)) = chain.zip(handle) else { return Ok(None) };
        let data = message.attribute(7).unwrap_or_default();
        let (comment, tag) = (rule::comment(data).unwrap_or_default(), rule::tag(data));
        chain.rules.push(InstalledRule { handle, comment, tag });
    }
    for message in dump(firewall, Verb::GetSet, table, table.attribute()).await? {
        let Some((name, mut set)) = message.text(2).zip(Set::decode(&message)) else { continue };
        // While the kernel resizes a set, a listing can repeat or miss elements.
        for _ in 0..if set.expires() { 0 } else { LISTINGS_MAX } {
            let known = set.elements.len();
            let listed = elements(firewall, table, name).await?;
            set.elements.extend(listed.iter().map(|element| set::decode_element(element)));
            if set.elements.len() == known {
                break;
            }
        }
        installed.sets.insert(name.to_owned(), set);
    }
    Ok(Some(installed))
}

/// Lists the encoded elements of a set. A missing set has none.
pub(super) async fn elements(
    firewall: &mut Firewall,
    table: &TableId,
    set: &str,
) -> Result<Vec<Vec<u8>>, NetlinkError> {
    let found = dump(firewall, Verb::GetElement, table, table.attribute().text(2, set)).await?;
    let elements = found.iter().filter_map(|message| message.attribute(3)).flat_map(each);
    Ok(elements.map(|(_, element)| element.to_vec()).collect())
}

async fn dump(
    firewall: &mut Firewall,
    verb: Verb,
    table: &TableId,
    filter: Attributes,
) -> Result<Vec<NftMessage>, NetlinkError> {
    let request = NftMessage::new(verb, table.family, filter);
    let mut found = match firewall.socket.dump(|| format!("list table `{table}`"), request).await {
        Err(error) if error.is(Errno::ENOENT) => Vec::new(),
        found => found?,
    };
    found.retain(|message| message.text(1) == Some(&table.name));
    Ok(found)
}

fn hook(chain: &NftMessage) -> Option<Hook> {
    let hook = chain.attribute(4)?;
    let (number, priority) = (find_number(hook, 1)?, find_number(hook, 2)?.cast_signed());
    let device = find_text(hook, 3).map(str::to_owned);
    Some(Hook { device, ..Hook::new(chain.text(7)?, number, priority) })
}
