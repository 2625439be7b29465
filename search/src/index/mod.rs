//! One search index of a replica: its documents, and a structure for each field.

pub(crate) mod documents;
pub(crate) mod field;
mod fingerprint;
pub(crate) mod numbers;
mod placement;
pub(crate) mod positions;
pub(crate) mod postings;
mod recent_words;
pub(crate) mod rescan;
pub(crate) mod status;
pub(crate) mod tags;
pub(crate) mod tally;
mod terms;
pub(crate) mod text;
mod varint;

use std::cell::OnceCell;
use std::sync::Arc;

use bytes::Bytes;
use quorate_keyspace::base::buckets::BUCKET_SLOTS;
use quorate_keyspace::schema::{Definition, Field, FieldKind};
use quorate_keyspace::{ALL_BUCKETS, Buckets, CmdError, Document, View};

use self::documents::{Documents, Entry, Indexed, Weights};
use self::field::{FieldIndex, Insertion, Structure};
use self::fingerprint::Fingerprints;
use self::placement::TEXT_BYTES_PER_UNIT;
use self::rescan::Rescan;
use self::tally::Tally;
use self::terms::Allowance;
use self::text::Positioning;
use crate::content::{Content, Failure, Selector, Values, with_content};
use crate::expression::document_filter::DocumentFilter;
use crate::words::Language;

/// Dead documents of less weight are not worth a compaction, unless no other document is left.
const MIN_DEAD_WEIGHT: u64 = 128;

/// The indexer copies an index that it has to change while a slow query reads it.
#[derive(Clone)]
pub(crate) struct Index {
    pub(crate) definition: Definition,
    /// The definition as it is stored.
    pub(crate) encoded: Bytes,
    pub(crate) language: Arc<Language>,
    pub(crate) documents: Documents,
    /// One for each field of the definition.
    pub(crate) fields: Vec<FieldIndex>,
    /// Queries cannot use the index while this is set.
    pub(crate) rescan: Option<Rescan>,
    fingerprints: Fingerprints,
    /// The live documents below this number have stored positions.
    positioned_end: u32,
    /// The key of the last document that could not be indexed, and why.
    last_failure: Option<(Vec<u8>, String)>,
}

/// A series of changes to an index, all from one view.
pub(crate) struct Update<'a> {
    index: &'a mut Index,
    view: &'a View,
    /// They are parsed when the first document needs them.
    selectors: Option<Vec<Selector>>,
    filter: OnceCell<Option<DocumentFilter>>,
    /// The documents from this number on were indexed from this view.
    first_new_number: u32,
    /// Whether the index may take another changed document. If not, that is left to a rescan of the `postponed`
    /// buckets.
    has_room: &'a dyn Fn(&Index) -> bool,
    postponed: Buckets,
}

impl Index {
    /// An index that has yet to scan all keys.
    pub(crate) fn new(definition: Definition, encoded: Bytes) -> Self {
        let mut index = Self {
            language: Arc::new(Language::of(&definition)),
            fields: definition.fields.iter().map(FieldIndex::new).collect(),
            definition,
            encoded,
            documents: Documents::default(),
            rescan: None,
            fingerprints: Fingerprints::default(),
            positioned_end: 0,
            last_failure: None,
        };
        index.begin_rescan(ALL_BUCKETS);
        index
    }

    /// Adopts another definition. If that only adds fields, as FT.ALTER does, the graphs of the vectors survive.
    pub(crate) fn redefine(&mut self, definition: Definition, encoded: Bytes) {
        let mut shortened = definition.clone();
        shortened.fields.truncate(self.fields.len());
        if shortened != self.definition {
            *self = Self::new(definition, encoded);
            return;
        }

        self.fields.extend(definition.fields[self.fields.len()..].iter().map(FieldIndex::new));
        self.definition = definition;
        self.encoded = encoded;
        self.begin_rebuild();
    }

    pub(crate) fn update<'a>(&'a mut self, view: &'a View) -> Update<'a> {
        let first_new_number = self.documents.next_number();
        Update {
            index: self,
            view,
            selectors: None,
            filter: OnceCell::new(),
            first_new_number,
            has_room: &|_| true,
            postponed: 0,
        }
    }

    /// Follows the changes of some keys, and the expiry of those that are still stored. For the documents that find no
    /// room, it begins a rescan instead, which can pause.
    pub(crate) fn follow<'k>(
        &mut self,
        view: &View,
        keys: impl Iterator<Item = &'k [u8]>,
        has_room: &dyn Fn(&Self) -> bool,
    ) {
        let expired_keys = self.documents.expired_keys(view.now_ms());

        let mut update = Update { has_room, ..self.update(view) };
        keys.for_each(|key| update.key(key));
        expired_keys.iter().for_each(|key| update.key(key));

        let postponed = update.postponed;
        if postponed != 0 {
            self.begin_indexing(postponed);
        }
    }

    /// Adds a document with the next number, in place of its `former` version. Returns the work.
    fn add(&mut self, mut entry: Entry, former: Option<u32>, all_values: &[Values<'_>]) -> usize {
        let document = self.documents.next_number();
        let positioning = self.positioning();
        let source = self.definition.source;
        let mut insertion =
            Insertion { document, former, source, language: &self.language, positioning, tally: Tally::default() };

        let mut work = 0;
        for ((field, structure), values) in self.definition.fields.iter().zip(&mut self.fields).zip(all_values) {
            entry.weight += structure.insert(field, values, &mut insertion) as u32;
            work += work_of(field, values);
        }
        entry.words = insertion.tally.length;
        entry.top_frequency = insertion.tally.top_frequency();

        if positioning == Positioning::Stored {
            self.positioned_end = document + 1;
        }
        former.inspect(|former| self.remove(*former));
        self.documents.push(entry, Indexed::Yes);
        work
    }

    /// Follows a version of a document that differs only in its single numbers. Returns the work.
    fn replace_numbers(&mut self, document: u32, all_values: &[Values<'_>]) -> usize {
        let mut work = 0;
        for ((field, index), values) in self.definition.fields.iter().zip(&mut self.fields).zip(all_values) {
            if let (Structure::Numbers(index), Values::Numbers(numbers)) = (&mut index.structure, values)
                && let [number] = numbers[..]
            {
                index.replace(document, number);
            }
            work += work_of(field, values);
        }
        work
    }

    fn remove(&mut self, number: u32) {
        self.fields.iter_mut().for_each(|field| field.remove(number));
        self.documents.remove(number);
    }

    /// When the next document or field expires.
    pub(crate) fn next_expiry_ms(&self) -> Option<u64> {
        self.documents.next_expiry_ms()
    }

    /// Frees the memory of dead documents and of free nodes, if they are at least one of this many parts.
    pub(crate) fn compact(&mut self, parts: u64) {
        let Weights { all, dead } = self.documents.weights();
        let is_worthwhile = dead * parts >= all && dead >= MIN_DEAD_WEIGHT.min(all).max(1);
        if is_worthwhile {
            let renumbering = self.documents.compact();
            self.fingerprints.compact(&renumbering);
            self.positioned_end = renumbering.count_below(self.positioned_end);
            self.fields.iter_mut().for_each(|field| field.compact(&renumbering));
        }

        for vectors in self.fields.iter_mut().filter_map(FieldIndex::vectors_mut) {
            vectors.shrink(parts);
        }
    }
}

impl Update<'_> {
    /// Follows a change of a key. It may have been created, changed or removed.
    fn key(&mut self, key: &[u8]) {
        if !self.index.definition.covers(key) {
            return;
        }
        let former = self.index.documents.number_of(key);
        let is_current = former.is_some_and(|number| number >= self.first_new_number);
        if is_current {
            return;
        }

        let document = self.view.document(key).filter(|document| document.source() == self.index.definition.source);
        if let Some(document) = document {
            if (self.has_room)(self.index) {
                self.insert(&document, former);
                return;
            }
            self.postponed |= 1 << self.bucket_of(key);
        }

        if let Some(number) = former {
            self.index.remove(number);
        }
    }

    fn bucket_of(&self, key: &[u8]) -> u8 {
        (self.view.slot_of(key) / BUCKET_SLOTS) as u8
    }

    /// Indexes a document in place of its `former` version, if it passes the filter. Returns the work, in about tenths
    /// of a microsecond.
    fn insert(&mut self, document: &Document<'_>, former: Option<u32>) -> usize {
        if !self.index.definition.initial_scan.includes(document.revision()) {
            former.inspect(|number| self.index.remove(*number));
            return 0;
        }

        let Some(filter) = self.filter.get_or_init(|| DocumentFilter::of(&self.index.definition)) else {
            return self.insert_values(document, former);
        };

        let verdict = with_content(document, |content| filter.judge(document.key(), content));
        if !verdict.is_accepted {
            self.exclude(document, former);
            return verdict.work;
        }
        verdict.work + self.insert_values(document, former)
    }

    /// Leaves out a document that fails the filter. It gets an entry only if something in it expires, because that may
    /// change the result.
    fn exclude(&mut self, document: &Document<'_>, former: Option<u32>) {
        if let Some(number) = former {
            self.index.remove(number);
        }
        if document.next_expiry_ms().is_some() {
            let entry = Entry::new(document, self.bucket_of(document.key()));
            self.index.documents.push(entry, Indexed::Excluded);
        }
    }

    /// Like [`Update::insert`], without the filter.
    fn insert_values(&mut self, document: &Document<'_>, former: Option<u32>) -> usize {
        let bucket = self.bucket_of(document.key());
        let index = &mut *self.index;
        let selectors = self.selectors.get_or_insert_with(|| Selector::of_fields(&index.definition));

        with_content(document, |content| {
            let all_values = match read_values(content, &index.definition.fields, selectors, &index.language) {
                Ok(all_values) => all_values,
                Err(why) => {
                    former.inspect(|former| index.remove(*former));
                    index.last_failure = Some((document.key().to_vec(), why));
                    index.documents.push(Entry::new(document, bucket), Indexed::Failed);
                    return index.fields.len();
                }
            };

            let fingerprint = index.fingerprints.compute(&all_values);
            if let Some(number) = former.filter(|number| index.fingerprints.is_that_of(*number, fingerprint)) {
                index.documents.revise(number, document, bucket);
                return index.replace_numbers(number, &all_values);
            }

            index.fingerprints.push(index.documents.next_number(), fingerprint);
            index.add(Entry::new(document, bucket), former, &all_values)
        })
    }
}

/// The values of all fields, or why the document cannot be indexed. As in Redis, one invalid value keeps the whole
/// document out of the index.
fn read_values<'a>(
    content: &Content<'a>,
    fields: &[Field],
    selectors: &[Selector],
    language: &Language,
) -> Result<Vec<Values<'a>>, String> {
    let invalid =
        |field: &Field, why: Failure| format!("the field {} is invalid: {why}", CmdError::excerpt(&field.name));
    let mut allowance = Allowance::of_document();

    let mut all_values = Vec::with_capacity(fields.len());
    for (field, selector) in fields.iter().zip(selectors) {
        let values = content.values(selector, &field.kind).map_err(|why| invalid(field, why))?;
        allowance.admit_values(field, &values).map_err(|why| invalid(field, why))?;
        all_values.push(values);
    }

    if !allowance.surely_fits(&all_values) {
        for (field, values) in fields.iter().zip(&all_values) {
            allowance.admit_terms(field, language, values).map_err(|why| invalid(field, why))?;
        }
    }
    Ok(all_values)
}

/// The work of indexing the values of a field, in about tenths of a microsecond.
fn work_of(field: &Field, values: &Values<'_>) -> usize {
    const FIELD_WORK: usize = 5;

    let bytes_per_unit = if matches!(field.kind, FieldKind::Text { .. }) { TEXT_BYTES_PER_UNIT } else { 1 };
    FIELD_WORK
        + match values {
            Values::Missing => 0,
            Values::Strings(strings) => strings.iter().map(|string| string.len()).sum::<usize>() / bytes_per_unit,
            Values::Numbers(numbers) => numbers.len(),
            Values::Places(places) => places.len(),
            Values::Vectors(vectors) => vectors.iter().map(|vector| vector.len() / 4).sum(),
        }
}
