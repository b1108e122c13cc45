//! Reads the layouts of map keys and values from an object's type information (BTF), for tests.
//! aya parses BTF too, but keeps the members of structures private.

use crate::kernel::message::number;

/// The magic number, version, flags and header length that start the section `.BTF`.
const HEADER: [u8; 8] = [0x9f, 0xeb, 1, 0, 24, 0, 0, 0];
// Kinds of types (linux/btf.h).
const INT: usize = 1;
const ARRAY: usize = 3;
const STRUCT: usize = 4;
const UNION: usize = 5;
const ENUM: usize = 6;
const FUNC_PROTO: usize = 13;
const VAR: usize = 14;
const DATASEC: usize = 15;

/// A type's size, and its fields' names and offsets. An array has the fields of its elements.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Layout {
    pub(crate) size: usize,
    pub(crate) fields: Vec<(String, usize, Layout)>,
}

struct Btf<'a> {
    /// The 32-bit words of each type, by id.
    types: Vec<Vec<usize>>,
    strings: &'a [u8],
}

/// The layouts of a map's key and value.
pub(crate) fn of_map(object: &[u8], map: &str) -> [Layout; 2] {
    let btf = Btf::parse(object);
    let is_map = |words: &Vec<usize>| kind(words[1]) == VAR && btf.name(words[0]) == map;
    let definition = btf.layout(btf.types.iter().position(is_map).expect("the map exists"));
    let fields =
        definition.fields.into_iter().filter(|(name, ..)| name == "key" || name == "value");
    fields.map(|(.., layout)| layout).collect::<Vec<_>>().try_into().expect("the map is typed")
}

const fn kind(info: usize) -> usize {
    (info >> 24) & 0x1f
}

impl<'a> Btf<'a> {
    fn parse(object: &'a [u8]) -> Self {
        let start = object.windows(8).position(|bytes| bytes == HEADER).expect("there is BTF");
        let word = |at: usize| number(&object[start..], at).expect("the BTF is whole") as usize;
        let (mut at, mut types) = (24 + word(8), vec![vec![0; 3]]);
        while at < 24 + word(8) + word(12) {
            let members = word(at + 4) & 0xffff;
            let length = match kind(word(at + 4)) {
                INT | VAR => 4,
                ARRAY => 6,
                STRUCT | UNION | DATASEC => 3 + 3 * members,
                ENUM | FUNC_PROTO => 3 + 2 * members,
                _ => 3,
            };
            types.push((0..length).map(|index| word(at + 4 * index)).collect());
            at += 4 * length;
        }
        Self { types, strings: &object[start + 24 + word(16)..] }
    }

    fn name(&self, at: usize) -> String {
        self.strings[at..].iter().take_while(|byte| **byte != 0).map(|b| char::from(*b)).collect()
    }

    /// Follows variables, typedefs and pointers, because a map's definition points to its types.
    fn layout(&self, id: usize) -> Layout {
        let words = &self.types[id];
        match kind(words[1]) {
            INT | ENUM => Layout { size: words[2], fields: Vec::new() },
            ARRAY => {
                let element = self.layout(words[3]);
                Layout { size: element.size * words[5], ..element }
            }
            STRUCT | UNION => {
                let field = |it: &[usize]| (self.name(it[0]), it[2] / 8, self.layout(it[1]));
                Layout { size: words[2], fields: words[3..].chunks(3).map(field).collect() }
            }
            _ => self.layout(words[2]),
        }
    }
}
