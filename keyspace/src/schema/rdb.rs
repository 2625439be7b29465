//! Definitions in RDB files, where RediSearch keeps them as the global data of its module type `ft_index0`.
//!
//! Such data is a list of [`ModuleField`]s. `docs/internals/formats.md` has their order in each version.

use std::ops::RangeInclusive;

use super::{Definition, Element, Field, FieldKind, GraphSpec, InitialScan, LANGUAGES, Metric, Source, VectorSpec};

/// The id of `ft_index0` without its version, which is in the low bits.
const MODULE: u64 = 0x7edf_e29d_d7b1_d000;
const VERSION_BITS: u32 = 10;
/// The versions of RediSearch 2.0 to 8.8, and the one that exports have.
const VERSIONS: RangeInclusive<u64> = 17..=27;
const WRITTEN_VERSION: u64 = 23;

/// The flags of an index: those that every ordinary one has, and those that announce further data.
const USUAL_FLAGS: u64 = 0x01 | 0x02 | 0x10 | 0x40;
const HAS_STOPWORDS: u64 = 0x08;
const WIDE_SCHEMA: u64 = 0x80;
const HAS_SYNONYMS: u64 = 0x100;
const TEMPORARY: u64 = 0x200;
const HAS_VECTORS: u64 = 0x8000;
/// An index with more text fields needs [`WIDE_SCHEMA`].
const NARROW_TEXT_FIELDS: usize = 32;

/// The types of a field.
const TEXT: u64 = 0x01;
const NUMERIC: u64 = 0x02;
const GEO: u64 = 0x04;
const TAG: u64 = 0x08;
const VECTOR: u64 = 0x10;
const GEOSHAPE: u64 = 0x20;

/// The options of a field.
const SORTABLE: u64 = 0x01;
const NO_STEMS: u64 = 0x02;
const NOT_INDEXED: u64 = 0x04;
const PHONETIC: u64 = 0x08;
const UNNORMALIZED: u64 = 0x20;
const SUFFIX_TRIE: u64 = 0x40;
const INDEXES_EMPTY: u64 = 0x100;
const INDEXES_MISSING: u64 = 0x200;

/// The flags of a tag field.
const CASE_SENSITIVE: u64 = 0x01;
const USUAL_TAG_FLAGS: u64 = 0x02 | 0x04;

/// The algorithms of a vector field. A *tiered* one wraps HNSW or SVS.
const FLAT: u64 = 0;
const HNSW: u64 = 1;
const TIERED: u64 = 2;
const SVS: u64 = 3;
/// RediSearch's defaults for figures that only tune its structures.
const INITIAL_CAPACITY: u64 = 1024;
const BLOCK_SIZE: u64 = 1024;

/// One field of a module's data.
#[derive(Clone, Debug, PartialEq)]
pub enum ModuleField {
    /// A signed or an unsigned integer.
    Integer(u64),
    /// A floating point number.
    Double(f64),
    /// A string.
    String(Vec<u8>),
}

/// An index in a file.
#[derive(Clone, Debug, PartialEq)]
pub struct StoredIndex {
    /// Its definition. It means nothing if the index is `unsupported`.
    pub definition: Definition,
    /// Its other names.
    pub aliases: Vec<Vec<u8>>,
    /// A feature that it uses, and that Quorate lacks.
    pub unsupported: Option<&'static str>,
}

/// Whether the global data with this id has the definitions of indexes, in any version.
pub fn has_definitions(module_id: u64) -> bool {
    module_id >> VERSION_BITS == MODULE >> VERSION_BITS
}

/// Reads the global data with this id. `None` if its version or its layout is unknown.
pub fn read(module_id: u64, fields: &[ModuleField]) -> Option<Vec<StoredIndex>> {
    let version = Some(module_id % (1 << VERSION_BITS)).filter(|version| VERSIONS.contains(version))?;
    let mut reader = Reader { fields: fields.iter(), version, unsupported: None };

    let indexes = reader.repeated(Reader::index)?;
    reader.fields.next().is_none().then_some(indexes)
}

struct Reader<'a> {
    fields: std::slice::Iter<'a, ModuleField>,
    version: u64,
    /// What the current index uses, and Quorate lacks.
    unsupported: Option<&'static str>,
}

impl Reader<'_> {
    fn integer(&mut self) -> Option<u64> {
        if let ModuleField::Integer(number) = self.fields.next()? { Some(*number) } else { None }
    }

    fn size(&mut self) -> Option<usize> {
        usize::try_from(self.integer()?).ok()
    }

    fn double(&mut self) -> Option<f64> {
        if let ModuleField::Double(number) = self.fields.next()? { Some(*number) } else { None }
    }

    /// A string without the zero byte that ends most of them.
    fn string(&mut self) -> Option<Vec<u8>> {
        let ModuleField::String(bytes) = self.fields.next()? else { return None };
        Some(bytes.strip_suffix(b"\0").unwrap_or(bytes).to_vec())
    }

    /// A flag, and a string if that is set.
    fn optional_string(&mut self) -> Option<Option<Vec<u8>>> {
        if self.integer()? == 0 { Some(None) } else { self.string().map(Some) }
    }

    /// A count, and that many elements.
    fn repeated<T>(&mut self, element: fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        (0..self.integer()?).map(|_| element(self)).collect()
    }

    fn skip(&mut self, count: usize) -> Option<()> {
        (0..count).try_for_each(|_| self.fields.next().map(drop))
    }

    fn reject_if(&mut self, is_used: bool, feature: &'static str) {
        if is_used {
            self.unsupported = Some(feature);
        }
    }

    fn index(&mut self) -> Option<StoredIndex> {
        let name = self.string()?;
        let flags = self.integer()?;
        let fields = self.repeated(Self::field)?;

        let source = if self.string()?.eq_ignore_ascii_case(b"json") { Source::Json } else { Source::Hash };
        let prefixes = self.repeated(Self::string)?;
        let filter = self.optional_string()?;
        self.reject_if(filter.as_ref().is_some_and(|text| super::expression::parse(text).is_err()), "FILTER");
        // Older versions name these fields even if FT.CREATE has not.
        for (default, option) in
            [("__language", "LANGUAGE_FIELD"), ("__score", "SCORE_FIELD"), ("__payload", "PAYLOAD_FIELD")]
        {
            let field = self.optional_string()?;
            self.reject_if(field.is_some_and(|field| field != default.as_bytes()), option);
        }
        let score = self.double()?;
        let language = *LANGUAGES.get(self.size()?)?;
        self.reject_if(language == "chinese", "LANGUAGE chinese");
        if self.version >= 24 {
            // INDEXALL, which only tunes RediSearch.
            self.skip(1)?;
        }

        let stopwords = if flags & HAS_STOPWORDS == 0 { None } else { Some(self.repeated(Self::string)?) };
        if flags & HAS_SYNONYMS != 0 {
            let synonyms = self.repeated(|reader| reader.string().and_then(|_| reader.repeated(Self::string)))?;
            self.reject_if(!synonyms.is_empty(), "synonyms");
        }
        // The lifetime of a temporary index.
        self.skip(1)?;
        self.reject_if(flags & TEMPORARY != 0, "TEMPORARY");
        let aliases = self.repeated(Self::string)?;

        let definition = Definition {
            name,
            source,
            prefixes,
            filter,
            score,
            language,
            stopwords,
            stores_positions: true,
            initial_scan: InitialScan::Full,
            fields,
        };
        let is_valid = Definition::decode(&definition.encode()).is_some();
        self.reject_if(!is_valid && self.unsupported.is_none(), "a definition beyond the limits");
        Some(StoredIndex { definition, aliases, unsupported: self.unsupported.take() })
    }

    fn field(&mut self) -> Option<Field> {
        let name = self.string()?;
        let path = if self.version >= 18 { self.optional_string()? } else { None };
        let types = self.integer()?;
        let options = self.integer()?;
        // Its position among the sortable fields.
        self.skip(1)?;
        self.reject_if(options & PHONETIC != 0, "PHONETIC");

        let kind = match types {
            TEXT => {
                // Its position among the text fields.
                self.skip(1)?;
                FieldKind::Text { weight: self.double()?, has_stems: options & NO_STEMS == 0 }
            }
            TAG => {
                let is_case_sensitive = self.integer()? & CASE_SENSITIVE != 0;
                FieldKind::Tag { separator: self.string()?.first().copied(), is_case_sensitive }
            }
            NUMERIC => FieldKind::Numeric,
            GEO => FieldKind::Geo,
            VECTOR => FieldKind::Vector(self.vector()?),
            GEOSHAPE => {
                self.skip(usize::from(self.version >= 23))?;
                self.reject_if(true, "GEOSHAPE");
                FieldKind::Geo
            }
            _ => return None,
        };

        let is_sortable = options & SORTABLE != 0;
        Some(Field {
            is_sortable,
            sorts_by_case: is_sortable && options & UNNORMALIZED != 0,
            is_indexed: options & NOT_INDEXED == 0,
            indexes_empty: options & INDEXES_EMPTY != 0,
            indexes_missing: options & INDEXES_MISSING != 0,
            has_suffix_hint: options & SUFFIX_TRIE != 0,
            ..Field::new(path.as_ref().unwrap_or(&name), &name, kind)
        })
    }

    fn vector(&mut self) -> Option<VectorSpec> {
        // The size of a vector.
        self.skip(usize::from(self.version >= 20))?;
        let mut algorithm = self.integer()?;
        if algorithm == TIERED {
            algorithm = self.integer()?;
            // The threshold of its background work.
            self.skip(1)?;
        }

        let element = *Element::ALL.get(self.size()?)?;
        let dimensions = self.size()?;
        let metric = *Metric::ALL.get(self.size()?)?;
        // Whether the path can match several vectors.
        self.skip(usize::from(self.version >= 21))?;

        let has_capacities = self.version < 25;
        let graph = match algorithm {
            FLAT => {
                self.skip(2 * usize::from(has_capacities))?;
                None
            }
            HNSW => {
                self.skip(usize::from(has_capacities))?;
                let graph = GraphSpec {
                    links: self.size()?,
                    ef_construction: self.size()?,
                    ef_runtime: self.size()?,
                    epsilon: if self.version >= 25 { self.double()? } else { GraphSpec::default().epsilon },
                };
                // RERANK.
                self.skip(usize::from(self.version >= 27))?;
                Some(graph)
            }
            SVS => {
                // The compression.
                self.skip(1)?;
                let links = self.size()? / 2;
                let ef_construction = self.size()?;
                // The reduced number of dimensions.
                self.skip(1)?;
                Some(GraphSpec { links, ef_construction, ef_runtime: self.size()?, epsilon: self.double()? })
            }
            _ => return None,
        };
        Some(VectorSpec { element, dimensions, metric, graph })
    }
}

/// Returns the id and the fields of the global data with these indexes.
pub(crate) fn write(indexes: &[StoredIndex]) -> (u64, Vec<ModuleField>) {
    let mut writer = Writer::default();
    writer.integer(indexes.len() as u64);
    for index in indexes {
        writer.index(index);
    }
    (MODULE | WRITTEN_VERSION, writer.0)
}

/// The bits of the flags that are set.
fn bits<const N: usize>(flags: [(bool, u64); N]) -> u64 {
    flags.iter().filter(|(is_set, _)| *is_set).map(|(_, bit)| bit).sum()
}

/// The number by which a file names one of `all`.
fn number_of<T: PartialEq>(all: &[T], one: &T) -> u64 {
    all.iter().position(|other| other == one).unwrap_or(0) as u64
}

#[derive(Default)]
struct Writer(Vec<ModuleField>);

impl Writer {
    fn integer(&mut self, number: u64) {
        self.0.push(ModuleField::Integer(number));
    }

    fn string(&mut self, string: &[u8]) {
        self.0.push(ModuleField::String([string, b"\0"].concat()));
    }

    fn strings(&mut self, strings: &[Vec<u8>]) {
        self.integer(strings.len() as u64);
        for string in strings {
            self.string(string);
        }
    }

    fn index(&mut self, StoredIndex { definition, aliases, .. }: &StoredIndex) {
        let fields = &definition.fields;
        let is_text = |field: &&Field| matches!(field.kind, FieldKind::Text { .. });
        let flags = bits([
            (definition.stopwords.is_some(), HAS_STOPWORDS),
            (fields.iter().filter(is_text).count() > NARROW_TEXT_FIELDS, WIDE_SCHEMA),
            (fields.iter().any(|field| matches!(field.kind, FieldKind::Vector(_))), HAS_VECTORS),
        ]);
        self.string(&definition.name);
        self.integer(USUAL_FLAGS | flags);

        self.integer(fields.len() as u64);
        for (at, field) in fields.iter().enumerate() {
            let earlier_sortables = fields[..at].iter().filter(|field| field.is_sortable).count();
            let earlier_texts = fields[..at].iter().filter(is_text).count();
            self.field(field, earlier_sortables as u64, earlier_texts as u64);
        }

        self.string(definition.source.name().as_bytes());
        self.strings(&definition.prefixes);
        self.integer(definition.filter.is_some().into());
        if let Some(filter) = &definition.filter {
            self.string(filter);
        }
        // It has no fields for the language, the score and the payload.
        (0..3).for_each(|_| self.integer(0));
        self.0.push(ModuleField::Double(definition.score));
        self.integer(number_of(&LANGUAGES, &definition.language));

        if let Some(stopwords) = &definition.stopwords {
            self.integer(stopwords.len() as u64);
            self.0.extend(stopwords.iter().cloned().map(ModuleField::String));
        }
        // It is not temporary.
        self.integer(0);
        self.strings(aliases);
    }

    fn field(&mut self, field: &Field, earlier_sortables: u64, earlier_texts: u64) {
        self.string(&field.name);
        self.integer(u64::from(field.path != field.name));
        if field.path != field.name {
            self.string(&field.path);
        }

        self.integer(match field.kind {
            FieldKind::Text { .. } => TEXT,
            FieldKind::Tag { .. } => TAG,
            FieldKind::Numeric => NUMERIC,
            FieldKind::Geo => GEO,
            FieldKind::Vector(_) => VECTOR,
        });
        self.integer(bits([
            (field.is_sortable, SORTABLE),
            (matches!(field.kind, FieldKind::Text { has_stems: false, .. }), NO_STEMS),
            (!field.is_indexed, NOT_INDEXED),
            (field.sorts_by_case, UNNORMALIZED),
            (field.has_suffix_hint, SUFFIX_TRIE),
            (field.indexes_empty, INDEXES_EMPTY),
            (field.indexes_missing, INDEXES_MISSING),
        ]));
        self.integer(if field.is_sortable { earlier_sortables } else { (-1_i64).cast_unsigned() });

        match &field.kind {
            FieldKind::Text { weight, .. } => {
                self.integer(earlier_texts);
                self.0.push(ModuleField::Double(*weight));
            }
            FieldKind::Tag { separator, is_case_sensitive } => {
                self.integer(USUAL_TAG_FLAGS | bits([(*is_case_sensitive, CASE_SENSITIVE)]));
                self.0.push(ModuleField::String(vec![separator.unwrap_or(0)]));
            }
            FieldKind::Numeric | FieldKind::Geo => {}
            FieldKind::Vector(spec) => self.vector(spec, &field.path),
        }
    }

    fn vector(&mut self, spec: &VectorSpec, path: &[u8]) {
        self.integer((spec.dimensions * spec.element.bytes()) as u64);
        match spec.graph {
            None => self.integer(FLAT),
            Some(_) => [TIERED, HNSW, 0].into_iter().for_each(|number| self.integer(number)),
        }

        let may_match_several =
            path.starts_with(b"$") && (path.contains(&b'*') || path.windows(2).any(|pair| pair == b".."));
        self.integer(number_of(&Element::ALL, &spec.element));
        self.integer(spec.dimensions as u64);
        self.integer(number_of(&Metric::ALL, &spec.metric));
        self.integer(may_match_several.into());
        self.integer(INITIAL_CAPACITY);

        match spec.graph {
            None => self.integer(BLOCK_SIZE),
            Some(graph) => {
                for number in [graph.links, graph.ef_construction, graph.ef_runtime] {
                    self.integer(number as u64);
                }
            }
        }
    }
}
