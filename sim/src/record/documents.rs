//! The documents that clients index, and their queries.

/// A hash. A vector has one byte for each dimension, and these bytes are letters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Document {
    /// The key, `@`, and a text that no other write has.
    pub version: String,
    pub tag: String,
    pub number: u64,
    pub text: String,
    pub vector: String,
}

/// A document in the result of a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hit {
    pub key: String,
    pub version: String,
}

#[derive(Clone, Debug)]
pub struct Query {
    pub filter: Filter,
    /// Without it, the query returns all documents that match.
    pub ranking: Option<Ranking>,
}

#[derive(Clone, Copy, Debug)]
pub enum Filter {
    All,
    Tag(&'static str),
    /// Both ends are included.
    Range(u64, u64),
    Word(&'static str),
    WordWithoutTag(&'static str, &'static str),
}

impl Filter {
    pub fn matches(self, document: &Document) -> bool {
        match self {
            Self::All => true,
            Self::Tag(tag) => document.tag == tag,
            Self::Range(from, to) => (from..=to).contains(&document.number),
            Self::Word(word) => document.text.split(' ').any(|found| found == word),
            Self::WordWithoutTag(word, tag) => Self::Word(word).matches(document) && !Self::Tag(tag).matches(document),
        }
    }
}

/// Asks for the documents that are nearest to a vector.
#[derive(Clone, Debug)]
pub struct Ranking {
    pub vector: String,
    pub count: usize,
    pub method: Method,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    Flat,
    /// HNSW, which may miss documents.
    Graph,
    /// HNSW, with an `EF_RUNTIME` above the number of documents.
    WholeGraph,
}

impl Ranking {
    pub fn is_exact(&self) -> bool {
        self.method != Method::Graph
    }

    /// The square of the Euclidean distance.
    pub fn distance(&self, document: &Document) -> u64 {
        let pairs = self.vector.bytes().zip(document.vector.bytes());
        pairs.map(|(one, other)| u64::from(one.abs_diff(other)).pow(2)).sum()
    }
}
