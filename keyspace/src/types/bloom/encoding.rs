//! The encodings of filters in chunks, in `BF.SCANDUMP` and in RDB.

use bytes::{Buf, BufMut};

use super::value::{Bloom, Header, Layer, MAX_HALVINGS, Parts, WIDE_HASHES};
use crate::base::error::Corrupt;
use crate::base::hasher::Hasher;
use crate::base::level::{self, Level};
use crate::base::wire::{self, Reader};
use crate::chunking::{Elements, PartReader};
use crate::effects::event;
use crate::rdb::{Dump, Module, Payload};
use crate::types::exchange::{Exchange, Target};
use crate::types::string::StringValue;
use crate::types::traits::{Collection, GroupState, ValueType};

/// The form in the chunk of the key.
const FORM: u8 = 24;
const NAME: &str = "MBbloom--";
const RDB_VERSION: usize = 4;

/// The sizes of an encoded header's start, and of each of its layers.
const START_BYTES: usize = 20;
const LAYER_BYTES: usize = 53;

impl Header {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = self.items.to_le_bytes().to_vec();
        [self.layers.len() as u32, self.options, self.expansion].into_iter().for_each(|number| out.put_u32_le(number));
        for Layer { bytes, bits, items, error, bits_per_item, hashes, capacity } in self.layers.iter().copied() {
            [bytes, bits, items, error.to_bits(), bits_per_item.to_bits()].into_iter().for_each(|n| out.put_u64_le(n));
            out.put_u32_le(hashes);
            out.put_u64_le(capacity);
            out.put_u8(0);
        }
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (mut start, rest) = bytes.split_at_checked(START_BYTES)?;
        let (items, [count, options, expansion]) = (start.get_u64_le(), [(); 3].map(|()| start.get_u32_le()));
        let rest = Some(rest).filter(|rest| rest.len() == count as usize * LAYER_BYTES)?;

        let layer = |mut fields: &[u8]| {
            let [bytes, bits, items] = [(); 3].map(|()| fields.get_u64_le());
            let [error, bits_per_item] = [(); 2].map(|()| fields.get_f64_le());
            let (hashes, capacity) = (fields.get_u32_le(), fields.get_u64_le());
            (fields == [0]).then_some(Layer { bytes, bits, items, error, bits_per_item, hashes, capacity })
        };
        let layers = rest.chunks(LAYER_BYTES).take(MAX_HALVINGS + 1).map(layer).collect::<Option<_>>()?;
        Some(Self { items, options, expansion, layers }).filter(Self::is_sound)
    }

    /// The first versions of RedisBloom had other hashes.
    fn is_sound(&self) -> bool {
        self.options & WIDE_HASHES != 0
            && (1..=MAX_HALVINGS).contains(&self.layers.len())
            && self.layers.iter().all(Layer::is_sound)
    }

    /// What RedisBloom would take besides the bits.
    pub(super) fn overhead(&self) -> usize {
        32 + 64 * self.layers.len()
    }
}

impl ValueType for &Bloom {
    fn type_name(&self) -> &'static str {
        NAME
    }

    fn encoding(&self, _: u32) -> &'static str {
        "raw"
    }

    fn event_class(&self) -> u16 {
        event::MODULE
    }

    /// A filter counts as one element, even without items.
    fn len(&self) -> usize {
        self.header().layers.len().min(1)
    }

    fn memory_bytes(&self) -> usize {
        self.header().overhead() + self.bits().memory_bytes()
    }

    fn steps(&self) -> u64 {
        self.bits().steps()
    }

    fn for_each_element(&self, each: &mut dyn FnMut(&[&[u8]])) {
        each(&[&self.header().items.to_le_bytes(), &self.bits().whole()]);
    }

    fn dump(&self, out: &mut Dump<'_>) {
        out.byte(Module::RDB_TYPE);
        self.export(Module::RDB_TYPE, 0, out);
    }

    fn form(&self) -> u8 {
        FORM
    }

    fn put(&self, out: &mut Vec<u8>) {
        wire::put_bytes(out, &self.header().encode());
        out.push(self.bits().form());
        self.bits().put(out);
    }

    fn weight(&self) -> usize {
        self.header().overhead() + self.bits().weight()
    }

    fn is_sound(&self) -> bool {
        self.bits().is_sound()
    }
}

impl Exchange<'_> for &Bloom {
    /// Valkey's filters use other hashes.
    fn fits(&self, target: Target) -> bool {
        target != Target::Valkey
    }

    fn export_type(&self, _: Target) -> u8 {
        Module::RDB_TYPE
    }

    fn export(&self, _: u8, _: u64, file: &mut Dump<'_>) {
        let Header { items, options, expansion, ref layers } = *self.header();
        file.module_value(Module::named(NAME, RDB_VERSION), |file| {
            [items, layers.len() as u64, options.into(), expansion.into()]
                .into_iter()
                .for_each(|n| file.unsigned_field(n));
            for (layer, place) in self.header().placed() {
                file.unsigned_field(layer.capacity);
                file.double_field(layer.error);
                file.unsigned_field(layer.hashes.into());
                file.double_field(layer.bits_per_item);
                file.unsigned_field(layer.bits);
                file.unsigned_field(0);
                file.string_field(place.len(), &|from, to| {
                    self.bits().range(place.start + from, place.end.min(place.start + to))
                });
                file.unsigned_field(layer.items);
            }
        });
    }
}

/// Reads a layer, and appends its bits.
fn restore_layer(payload: &mut Payload<'_>, all_bits: &mut StringValue, revision: u64) -> Option<Layer> {
    let (capacity, error) = (payload.unsigned_field()?, payload.double_field()?);
    let (hashes, bits_per_item) = (payload.unsigned_field()?.try_into().ok()?, payload.double_field()?);
    let (bits, _) = (payload.unsigned_field()?, payload.unsigned_field().filter(|power_of_two| *power_of_two == 0)?);

    let bytes = payload.string_field()?;
    payload.account(bytes.len())?;
    all_bits.write(all_bits.as_str().len(), &bytes, revision);
    Some(Layer {
        bytes: bytes.len() as u64,
        bits,
        items: payload.unsigned_field()?,
        error,
        bits_per_item,
        hashes,
        capacity,
    })
}

impl Collection for Bloom {
    type Ref<'a> = &'a Self;

    const LEVEL: Level = level::DOCUMENTS;
    const LENGTH_COMMAND: (&'static str, &'static str) = (NAME, "EXISTS");
    const FORMS: &'static [u8] = &[FORM];
    /// It has the pages of strings.
    const PARTS: &'static [PartReader] = &[];
    const RDB_TYPES: &'static [u8] = &[];
    const MODULES: &'static [Module] = &[Module::named(NAME, RDB_VERSION)];

    fn read(_: u8, reader: &mut Reader<'_>, split: bool, hasher: &Hasher, at: u64) -> Result<Self, Corrupt> {
        let (header, bits) =
            (Header::decode(reader.bytes()?), StringValue::read(reader.u8()?, reader, split, hasher, at)?);
        let header = header.filter(|header| header.bytes() == bits.as_str().len());
        Ok(Self(Box::new(Parts { header: header.ok_or(reader.corrupt("header of a filter"))?, bits })))
    }

    fn restore(_: u8, payload: &mut Payload<'_>, group: GroupState<'_>) -> Option<Self> {
        payload.module_value(|payload, _| {
            let items = payload.unsigned_field()?;
            let [count, options, expansion] = [(); 3].map(|()| u32::try_from(payload.unsigned_field()?).ok());

            let mut bits = StringValue::Flat(Vec::new());
            let layers = (0..count?).take(MAX_HALVINGS + 1).map(|_| restore_layer(payload, &mut bits, group.revision));
            let header =
                Header { items, options: options?, expansion: expansion?, layers: layers.collect::<Option<_>>()? };
            header.is_sound().then(|| Self(Box::new(Parts { header, bits })))
        })
    }

    fn get_ref(&self) -> &Self {
        self
    }

    fn copy(from: &Self) -> Self {
        from.clone()
    }

    fn elements(&self) -> Option<&dyn Elements> {
        self.0.bits.elements()
    }

    fn elements_mut(&mut self) -> Option<&mut dyn Elements> {
        self.0.bits.elements_mut()
    }
}
