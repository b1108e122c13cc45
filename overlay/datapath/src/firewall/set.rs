//! nftables sets and maps as values, and the messages that create them.

use std::net::IpAddr;

use netlink_packet_core::NLM_F_CREATE;
use weft_collections::SortedMap;

use super::message::{Attributes, Change, Family, NftMessage, Verb, find, find_number, find_text};
use super::table::TableId;

/// The set belongs to one rule, and is deleted with that rule (enum nft_set_flags).
const ANONYMOUS: u32 = 1;
/// The elements cannot change while a rule uses the set.
const CONSTANT: u32 = 2;
const INTERVAL: u32 = 4;
const MAP: u32 = 8;
const TIMEOUT: u32 = 0x10;
/// Rules add elements to the set.
const DYNAMIC: u32 = 0x20;
/// The attribute with each element's expression (NFTA_SET_EXPR).
const EXPRESSION: u16 = 17;
/// Elements per message, limited by the 16-bit attribute length.
const ELEMENTS_MAX: usize = 256;

/// An `nft` data type, which determines how `nft` prints keys and values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct DataType {
    id: u32,
    pub(super) length: u32,
}

impl DataType {
    pub(super) const MAC: Self = Self { id: 9, length: 6 };
    pub(super) const PORT: Self = Self { id: 13, length: 2 };
    pub(super) const LINK: Self = Self { id: 41, length: 16 };

    pub(super) const fn integer(length: u32) -> Self {
        Self { id: 4, length }
    }

    pub(super) const fn address(family: Family) -> Self {
        match family {
            Family::Ip6 => Self { id: 8, length: 16 },
            _ => Self { id: 7, length: 4 },
        }
    }

    /// A concatenation, in which each part is padded to four octets.
    pub(super) const fn and(self, next: Self) -> Self {
        Self { id: self.id << 6 | next.id, length: self.length + next.length.next_multiple_of(4) }
    }
}

/// An element's key and flags.
pub(super) type Element = (Vec<u8>, u32);

/// The properties that an installed set must have for the rules to work.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Shape {
    flags: u32,
    key_length: u32,
    is_counting: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Set {
    pub(super) shape: Shape,
    /// The remaining attributes of the set's definition (enum nft_set_attributes).
    definition: Attributes,
    /// The elements with their values, which are empty unless the set is a map.
    pub(super) elements: SortedMap<Element, Attributes>,
}

impl Set {
    fn new(key: DataType, flags: u32) -> Self {
        let shape = Shape { flags, key_length: key.length, is_counting: false };
        Self { shape, definition: Attributes::default().number(4, key.id), ..Self::default() }
    }

    fn with(self, add: impl FnOnce(Attributes) -> Attributes) -> Self {
        Self { definition: add(self.definition), ..self }
    }

    /// Adds the user data from which `nft` learns the byte order of the keys.
    fn with_byte_order(self, key: DataType) -> Self {
        const HOST: u32 = 1;
        const BIG_ENDIAN: u32 = 2;
        let order = if key == DataType::LINK { HOST } else { BIG_ENDIAN };
        self.with(|it| it.bytes(13, &[&[0, 4], &order.to_ne_bytes()[..]].concat()))
    }

    /// `{ type KEY; elements = { … } }`.
    pub(super) fn of(key: DataType, keys: Vec<Vec<u8>>) -> Self {
        let elements = keys.into_iter().map(|key| ((key, 0), Attributes::default())).collect();
        Self { elements, ..Self::new(key, 0) }
    }

    /// `{ type KEY; size LIMIT; elements = { … } }`. With a limit, the kernel selects a hash table
    /// of a fixed size, whose lookups are cheaper.
    pub(super) fn bounded(key: DataType, keys: Vec<Vec<u8>>, limit: u32) -> Self {
        Self::of(key, keys).with(|it| it.nest(9, Attributes::default().number(1, limit)))
    }

    /// `{ type ipv4_addr; counter; elements = { … } }`.
    pub(super) fn counting(family: Family, keys: Vec<Vec<u8>>) -> Self {
        let counter = Attributes::default().text(1, "counter").nest(2, Attributes::default());
        let mut set = Self::of(DataType::address(family), keys);
        set.shape.is_counting = true;
        set.with(|it| it.nest(EXPRESSION, counter))
    }

    /// `{ type ipv4_addr; flags interval; … }`, from half-open intervals that do not overlap.
    pub(super) fn intervals(family: Family, intervals: &[(u128, u128)]) -> Self {
        /// `NFT_SET_ELEM_INTERVAL_END`.
        const END: u32 = 1;
        let key = DataType::address(family);
        let octets = |bound: u128| bound.to_be_bytes()[16 - key.length as usize..].to_vec();
        let bounds = intervals.iter().flat_map(|(start, end)| [(*start, 0), (*end, END)]);
        let elements = bounds.map(|(bound, flags)| ((octets(bound), flags), Attributes::default()));
        Self { elements: elements.collect(), ..Self::new(key, INTERVAL) }
    }

    /// `{ type KEY : verdict; }`.
    pub(super) fn verdicts(key: DataType) -> Self {
        /// `NFT_DATA_VERDICT`.
        const VERDICT: u32 = 0xffff_ff00;
        Self::new(key, MAP).with_byte_order(key).with(|it| it.number(6, VERDICT))
    }

    /// `{ type KEY; flags dynamic; timeout …; }`. Its elements are not part of the desired state.
    pub(super) fn expiring(key: DataType, timeout_ms: u64) -> Self {
        let size = Attributes::default().number(1, 1024);
        Self::new(key, TIMEOUT | DYNAMIC).with(|it| it.nest(9, size).number64(11, timeout_ms))
    }

    /// A rule's own set: `{ KEY, … }`.
    pub(super) fn constants(key: DataType, keys: Vec<Vec<u8>>) -> Self {
        let mut set = Self::of(key, keys).with_byte_order(key);
        set.shape.flags = ANONYMOUS | CONSTANT;
        set
    }

    /// A rule's own map `{ 0 : ADDRESS, 1 : … }`, whose keys have the byte order of `numgen`.
    pub(super) fn numbered(family: Family, addresses: &[IpAddr]) -> Self {
        let elements = (0u32..).zip(addresses).map(|(number, address)| {
            ((number.to_ne_bytes().to_vec(), 0), Attributes::default().bytes(1, &octets(*address)))
        });
        let size = Attributes::default().number(1, u32::try_from(addresses.len()).unwrap_or(0));
        let (value, flags) = (DataType::address(family), MAP | ANONYMOUS | CONSTANT);
        let map = Self { elements: elements.collect(), ..Self::new(DataType::integer(4), flags) };
        map.with(|it| it.number(6, value.id).number(7, value.length).nest(9, size))
    }

    /// Decodes the shape of an installed set. `None` for a rule's own set.
    pub(super) fn decode(message: &NftMessage) -> Option<Self> {
        let flags = message.number(3).unwrap_or(0);
        let is_counting = message.attribute(EXPRESSION).is_some();
        let shape = Shape { flags, key_length: message.number(5)?, is_counting };
        (flags & ANONYMOUS == 0).then(|| Self { shape, ..Self::default() })
    }

    pub(super) const fn is_map(&self) -> bool {
        self.shape.flags & MAP != 0
    }

    pub(super) const fn has_intervals(&self) -> bool {
        self.shape.flags & INTERVAL != 0
    }

    pub(super) const fn expires(&self) -> bool {
        self.shape.flags & TIMEOUT != 0
    }

    /// The template from which the kernel names a rule's own set.
    pub(super) const fn template(&self) -> &'static str {
        if self.is_map() { "__map%d" } else { "__set%d" }
    }

    /// `nft add set`, with the elements. `id` identifies the set within the transaction.
    pub(super) fn creation(&self, table: &TableId, name: &str, id: u32) -> Vec<Change> {
        let named = table.attribute().text(2, name);
        let definition = named.clone().join(&self.definition).number(3, self.shape.flags);
        let definition = definition.number(5, self.shape.key_length).number(10, id);
        let mut changes = vec![NftMessage::creating(Verb::NewSet, table.family, definition)];
        let elements: Vec<_> = self.elements.iter().collect();
        changes.extend(encode(Verb::NewElement, table.family, &named.number(4, id), &elements));
        changes
    }

    /// Deletes the elements that only `before` has, and adds those that only this set has.
    pub(super) fn changes_since(&self, before: &Self, table: &TableId, name: &str) -> Vec<Change> {
        let named = table.attribute().text(2, name);
        let mut changes = Vec::new();
        for (verb, one, other) in
            [(Verb::DelElement, before, self), (Verb::NewElement, self, before)]
        {
            let differs = |(key, value): &(_, &_)| other.elements.get(*key) != Some(*value);
            let elements: Vec<_> = one.elements.iter().filter(differs).collect();
            changes.extend(encode(verb, table.family, &named, &elements));
        }
        changes
    }
}

/// `nft flush set`.
pub(super) fn flush(table: &TableId, name: &str) -> Change {
    (NftMessage::new(Verb::DelElement, table.family, table.attribute().text(2, name)), 0)
}

/// `nft add element` or `nft delete element`.
fn encode(
    verb: Verb,
    family: Family,
    set: &Attributes,
    elements: &[(&Element, &Attributes)],
) -> Vec<Change> {
    let new = Attributes::default;
    let message = |elements: &[(&Element, &Attributes)]| {
        let list = elements.iter().fold(new(), |list, ((key, flags), value)| {
            let mut element = new().nest(1, new().bytes(1, key));
            if *flags != 0 {
                element = element.number(3, *flags);
            }
            if verb == Verb::NewElement && !value.is_empty() {
                element = element.nest(2, (*value).clone());
            }
            list.nest(1, element)
        });
        (NftMessage::new(verb, family, set.clone().nest(3, list)), NLM_F_CREATE)
    };
    elements.chunks(ELEMENTS_MAX).map(message).collect()
}

/// Decodes an element of a named set (enum nft_set_elem_attributes). A catch-all element has an
/// empty key.
pub(super) fn decode_element(element: &[u8]) -> (Element, Attributes) {
    let key = find(element, 1).and_then(|key| find(key, 1)).unwrap_or_default();
    let value = find(element, 2).and_then(|data| find(data, 2)).map(|found| {
        verdict(find_number(found, 1).unwrap_or(0), find_text(found, 2).unwrap_or_default())
    });
    ((key.to_vec(), find_number(element, 3).unwrap_or(0)), value.unwrap_or_default())
}

/// The value `jump CHAIN` or `goto CHAIN`.
pub(super) fn verdict(code: u32, chain: &str) -> Attributes {
    Attributes::default().nest(2, Attributes::default().number(1, code).text(2, chain))
}

pub(super) fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

/// The inverse of [`octets`].
pub(super) fn address(octets: &[u8]) -> Option<IpAddr> {
    let v6 = || <[u8; 16]>::try_from(octets).ok().map(IpAddr::from);
    <[u8; 4]>::try_from(octets).ok().map(IpAddr::from).or_else(v6)
}
