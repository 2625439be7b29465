//! The *definition* of a search index: which keys it covers, and which of their fields it indexes.
//!
//! Definitions are replicated state. The indexes themselves are not: the crate `search` derives them on each replica. A
//! definition is stored as the arguments of the FT.CREATE that creates it, so only a new feature level can change what
//! `parse.rs` accepts.

mod arguments;
#[doc(hidden)]
pub mod expression;
mod parse;
pub mod rdb;

/// Maximum number of fields of an index.
pub(crate) const MAX_FIELDS: usize = 1024;

/// The languages of stemmers, in the order of their numbers in RDB files. An index cannot be in Chinese.
const LANGUAGES: [&str; 29] = [
    "english",
    "arabic",
    "basque",
    "catalan",
    "chinese",
    "danish",
    "dutch",
    "finnish",
    "french",
    "german",
    "greek",
    "hindi",
    "hungarian",
    "italian",
    "indonesian",
    "irish",
    "lithuanian",
    "nepali",
    "norwegian",
    "portuguese",
    "romanian",
    "russian",
    "spanish",
    "swedish",
    "tamil",
    "turkish",
    "armenian",
    "serbian",
    "yiddish",
];

/// The definition of an index.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Definition {
    /// The name of the index.
    pub name: Vec<u8>,
    /// The type of its documents.
    pub source: Source,
    /// It covers the keys that begin with any of these. There is at least one, which may be empty.
    pub prefixes: Vec<Vec<u8>>,
    /// The text of its `FILTER`: it covers only the documents for which this expression is true.
    #[doc(hidden)]
    pub filter: Option<Vec<u8>>,
    /// The factor of all its scores.
    pub score: f64,
    /// The language of its texts, in lower case.
    pub language: &'static str,
    /// The words that it ignores. `None` stands for the default list.
    pub stopwords: Option<Vec<Vec<u8>>>,
    /// False with `NOOFFSETS`: the index does not store the positions of words.
    #[doc(hidden)]
    pub stores_positions: bool,
    /// Whether it covers the keys that are older than it.
    pub initial_scan: InitialScan,
    /// Its schema.
    pub fields: Vec<Field>,
}

/// Whether an index covers the keys that have not changed since it was created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InitialScan {
    /// It does.
    Full,
    /// `SKIPINITIALSCAN`: it covers only keys with a later revision than this one, which is 0 until the index is
    /// stored.
    SkippedAt(u64),
}

impl InitialScan {
    /// Whether the index covers a key with this revision.
    pub fn includes(self, revision: u64) -> bool {
        match self {
            Self::Full => true,
            Self::SkippedAt(skipped) => revision > skipped,
        }
    }
}

impl Definition {
    /// Whether the index covers a key, if that has the right type and passes the filter.
    pub fn covers(&self, key: &[u8]) -> bool {
        self.prefixes.iter().any(|prefix| key.starts_with(prefix))
    }

    /// The position of the field that queries call by this name.
    pub fn position_of(&self, name: &[u8]) -> Option<usize> {
        self.fields.iter().position(|field| field.name == name)
    }
}

/// The type of an index's documents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// Hashes.
    Hash,
    /// JSON documents.
    Json,
}

impl Source {
    /// Its name in FT.CREATE.
    pub fn name(self) -> &'static str {
        match self {
            Self::Hash => "HASH",
            Self::Json => "JSON",
        }
    }
}

/// A field of a schema.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Field {
    /// The field of a hash, or the path into a JSON document.
    pub path: Vec<u8>,
    /// The name by which queries call it.
    pub name: Vec<u8>,
    /// Its type.
    pub kind: FieldKind,
    /// `SORTABLE`: the index keeps its values for sorting.
    pub is_sortable: bool,
    /// `UNF`: sorting does not ignore case.
    pub sorts_by_case: bool,
    /// False with `NOINDEX`: queries cannot search it.
    pub is_indexed: bool,
    /// `INDEXEMPTY`: queries can search for the empty string.
    pub indexes_empty: bool,
    /// `INDEXMISSING`: queries can search for the documents that lack it.
    pub indexes_missing: bool,
    /// `WITHSUFFIXTRIE`, which has no effect. Libraries expect FT.INFO to return it.
    pub has_suffix_hint: bool,
}

/// The type of a field.
#[derive(Clone, Debug, PartialEq)]
pub enum FieldKind {
    /// Words.
    Text {
        /// How much an occurrence counts in scores.
        weight: f64,
        /// False with `NOSTEM`.
        has_stems: bool,
    },
    /// Exact strings.
    Tag {
        /// The byte that separates several tags in one string.
        separator: Option<u8>,
        /// Otherwise queries ignore case.
        is_case_sensitive: bool,
    },
    /// Numbers.
    Numeric,
    /// Longitudes with latitudes.
    Geo,
    /// Vectors.
    Vector(VectorSpec),
}

impl FieldKind {
    /// Its name in FT.CREATE.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Text { .. } => "TEXT",
            Self::Tag { .. } => "TAG",
            Self::Numeric => "NUMERIC",
            Self::Geo => "GEO",
            Self::Vector(_) => "VECTOR",
        }
    }
}

/// The attributes of a vector field.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct VectorSpec {
    /// The type of the elements in hashes and in queries.
    pub element: Element,
    /// The number of elements.
    pub dimensions: usize,
    /// How distances are measured.
    pub metric: Metric,
    /// `None` for `FLAT`, which searches exactly.
    pub graph: Option<GraphSpec>,
}

/// The attributes of an HNSW graph.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct GraphSpec {
    /// `M`: the number of a node's links in each upper layer. The bottom layer has twice as many.
    pub links: usize,
    /// `EF_CONSTRUCTION`: the number of candidates for the links of a new node.
    pub ef_construction: usize,
    /// `EF_RUNTIME`: the default number of candidates of a query.
    pub ef_runtime: usize,
    /// `EPSILON`: how far a range query looks beyond its radius, as a fraction of that.
    pub epsilon: f64,
}

impl Default for GraphSpec {
    fn default() -> Self {
        Self { links: 16, ef_construction: 200, ef_runtime: 10, epsilon: 0.01 }
    }
}

/// The type of a vector's elements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "they are Redis' own names")]
pub enum Element {
    Float32,
    Float64,
    BFloat16,
    Float16,
    Int8,
    Uint8,
}

impl Element {
    /// In the order of their numbers in RDB files.
    const ALL: [Self; 6] = [Self::Float32, Self::Float64, Self::BFloat16, Self::Float16, Self::Int8, Self::Uint8];

    /// The size of one element.
    pub fn bytes(self) -> usize {
        match self {
            Self::Float64 => 8,
            Self::Float32 => 4,
            Self::BFloat16 | Self::Float16 => 2,
            Self::Int8 | Self::Uint8 => 1,
        }
    }

    /// Its name in FT.CREATE.
    pub fn name(self) -> &'static str {
        match self {
            Self::Float32 => "FLOAT32",
            Self::Float64 => "FLOAT64",
            Self::BFloat16 => "BFLOAT16",
            Self::Float16 => "FLOAT16",
            Self::Int8 => "INT8",
            Self::Uint8 => "UINT8",
        }
    }
}

/// A measure of the distance between two vectors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Metric {
    /// The square of the Euclidean distance.
    L2,
    /// One minus the inner product.
    InnerProduct,
    /// One minus the cosine of their angle.
    Cosine,
}

impl Metric {
    /// In the order of their numbers in RDB files.
    const ALL: [Self; 3] = [Self::L2, Self::InnerProduct, Self::Cosine];

    /// Its name in FT.CREATE.
    pub fn name(self) -> &'static str {
        match self {
            Self::L2 => "L2",
            Self::InnerProduct => "IP",
            Self::Cosine => "COSINE",
        }
    }
}
