//! Draws documents and queries, and translates them to commands and from replies.

use quorate::resp::Reply;

use crate::invariants::search::Change;
use crate::plan::chance::Chance;
use crate::record::documents::{Document, Filter, Hit, Method, Query, Ranking};
use crate::workloads::caller::{Command, command};

/// The index covers the keys that begin with this text.
pub const PREFIX: &str = "doc:";

/// The graph is so sparse that queries use it for a few dozen documents.
pub const CREATE: &str = "FT.CREATE documents PREFIX 1 doc: SCHEMA tag TAG number NUMERIC text TEXT \
    vector AS flat VECTOR FLAT 6 TYPE UINT8 DIM 4 DISTANCE_METRIC L2 \
    vector AS graph VECTOR HNSW 10 TYPE UINT8 DIM 4 DISTANCE_METRIC L2 M 2 EF_RUNTIME 1";

const TAGS: &[&str] = &["red", "green", "blue"];
const WORDS: &[&str] = &["oak", "elm", "fir", "ash", "yew"];
const NUMBERS: u64 = 100;
const DIMENSIONS: usize = 4;

/// How a query returns its hits.
#[derive(Clone, Copy, Debug)]
pub enum Form {
    Search,
    /// FT.AGGREGATE lists and counts the versions of each tag.
    Groups,
    /// FT.AGGREGATE returns the versions in pages. See [`page_in`].
    Cursor,
}

/// One reply of a cursor.
pub struct Page {
    pub hits: Vec<Hit>,
    /// 0 after the last page.
    pub cursor: i64,
}

pub fn draw_vector(chance: &mut Chance) -> String {
    (0..DIMENSIONS).map(|_| char::from(b'a' + chance.below(26) as u8)).collect()
}

pub fn draw_document(chance: &mut Chance, version: String, vector: String) -> Document {
    let tag = (*chance.pick(TAGS)).to_owned();
    let text = format!("{} {}", chance.pick(WORDS), chance.pick(WORDS));
    Document { version, tag, number: chance.below(NUMBERS), text, vector }
}

/// One query of each kind.
pub fn draw_queries(chance: &mut Chance) -> Vec<(Query, Form)> {
    let from = chance.below(NUMBERS);
    let filters = [
        Filter::All,
        Filter::Tag(chance.pick::<&str>(TAGS)),
        Filter::Range(from, from + chance.below(NUMBERS)),
        Filter::Word(chance.pick::<&str>(WORDS)),
        Filter::WordWithoutTag(chance.pick::<&str>(WORDS), chance.pick::<&str>(TAGS)),
    ];
    let mut queries = Vec::from(filters.map(|filter| (Query { filter, ranking: None }, Form::Search)));

    queries.push((Query { filter: *chance.pick(&filters), ranking: None }, Form::Groups));
    for method in [Method::Flat, Method::Graph, Method::WholeGraph] {
        let filter = if chance.one_in(2) { Filter::All } else { *chance.pick(&filters) };
        let ranking = Ranking { vector: draw_vector(chance), count: *chance.pick(&[1, 2, 8]), method };
        queries.push((Query { filter, ranking: Some(ranking) }, Form::Search));
    }
    queries
}

/// The commands of one change. Two commands need a transaction.
pub fn of_change(key: &str, change: &Change, ttl_ms: u64) -> Vec<Command> {
    let put = |Document { version, tag, number, text, vector }: &Document| {
        let mut words =
            command(&format!("HSET {key} version {version} tag {tag} number {number} vector {vector} text"));
        words.push(text.clone());
        words
    };
    match change {
        Change::Put(document) => vec![put(document)],
        Change::PutWithTtl(document) => vec![put(document), command(&format!("PEXPIRE {key} {ttl_ms}"))],
        Change::Delete => vec![command(&format!("DEL {key}"))],
    }
}

pub fn of_query(query: &Query, form: Form) -> Command {
    let filter = match query.filter {
        Filter::All => "*".to_owned(),
        Filter::Tag(tag) => format!("(@tag:{{{tag}}})"),
        Filter::Range(from, to) => format!("(@number:[{from} {to}])"),
        Filter::Word(word) => format!("(@text:{word})"),
        Filter::WordWithoutTag(word, tag) => format!("({word} -@tag:{{{tag}}})"),
    };
    let (text, parameters) = match &query.ranking {
        None => (filter, String::new()),
        Some(Ranking { vector, count, method }) => {
            let search = match method {
                Method::Flat => "@flat $vector",
                Method::Graph => "@graph $vector",
                Method::WholeGraph => "@graph $vector EF_RUNTIME 1000",
            };
            let text = format!("{filter}=>[KNN {count} {search} AS distance]");
            (text, format!(" SORTBY distance PARAMS 2 vector {vector}"))
        }
    };
    let (name, options) = match form {
        Form::Search => ("FT.SEARCH", "RETURN 1 version LIMIT 0 1000"),
        Form::Groups => (
            "FT.AGGREGATE",
            "LOAD 2 @tag @version GROUPBY 1 @tag REDUCE TOLIST 1 @version AS versions REDUCE COUNT 0 AS count",
        ),
        // The cursors of clients that have given up must not outlast the run.
        Form::Cursor => ("FT.AGGREGATE", "LOAD 1 @version WITHCURSOR COUNT 7 MAXIDLE 3000"),
    };

    let mut words = vec![name.to_owned(), "documents".to_owned(), text];
    words.extend(command(&format!("{options}{parameters} DIALECT 2")));
    words
}

pub fn text_in(reply: &Reply) -> Option<String> {
    Some(String::from_utf8_lossy(reply.text()?).into_owned())
}

/// The value of a field, in a list of names and values.
fn field<'a>(pairs: &'a Reply, name: &str) -> Option<&'a Reply> {
    let pair = pairs.elements()?.chunks(2).find(|pair| pair[0].text() == Some(name.as_bytes()))?;
    pair.get(1)
}

/// The document in a reply to HGETALL.
pub fn document_in(reply: &Reply) -> Option<Document> {
    let value = |name| text_in(field(reply, name)?);
    Some(Document {
        version: value("version")?,
        tag: value("tag")?,
        number: value("number")?.parse().ok()?,
        text: value("text")?,
        vector: value("vector")?,
    })
}

/// `None` if the reply is malformed, or if one of its counts differs from its hits.
pub fn hits_in(reply: &Reply, form: Form) -> Option<Vec<Hit>> {
    let (total, rest) = reply.elements()?.split_first()?;
    match form {
        Form::Search => {
            let hit = |pair: &[Reply]| {
                Some(Hit { key: text_in(&pair[0])?, version: text_in(field(pair.get(1)?, "version")?)? })
            };
            let hits = rest.chunks(2).map(hit).collect::<Option<Vec<Hit>>>()?;
            (*total == Reply::Int(hits.len() as i64)).then_some(hits)
        }
        Form::Groups => Some(rest.iter().map(hits_in_group).collect::<Option<Vec<_>>>()?.concat()),
        // One reply has only a page of the hits.
        Form::Cursor => None,
    }
}

/// Decodes the reply to a query with a cursor, or to FT.CURSOR READ. `None` if it is malformed.
pub fn page_in(reply: &Reply) -> Option<Page> {
    let [rows, Reply::Int(cursor)] = reply.elements()? else { return None };
    let (_count, rows) = rows.elements()?.split_first()?;
    let hits = rows.iter().map(|row| hit_of_version(field(row, "version")?)).collect::<Option<Vec<Hit>>>()?;
    Some(Page { hits, cursor: *cursor })
}

/// A version begins with its key.
fn hit_of_version(reply: &Reply) -> Option<Hit> {
    let version = text_in(reply)?;
    Some(Hit { key: version.split_once('@')?.0.to_owned(), version })
}

fn hits_in_group(group: &Reply) -> Option<Vec<Hit>> {
    let hits = field(group, "versions")?.elements()?.iter().map(hit_of_version).collect::<Option<Vec<Hit>>>()?;
    (text_in(field(group, "count")?)? == hits.len().to_string()).then_some(hits)
}

/// Whether the index exists after this reply to [`CREATE`].
pub fn has_created(reply: &Reply) -> bool {
    reply.error().is_none_or(|error| error == b"Index already exists")
}

pub fn is_unknown_index(reply: &Reply) -> bool {
    reply.error().is_some_and(|error| error.ends_with(b"no such index") || error == b"Unknown Index name")
}

pub fn is_timeout(reply: &Reply) -> bool {
    reply.error().is_some_and(|error| error.starts_with(b"Timeout limit was reached"))
}

pub fn is_closed_cursor(reply: &Reply) -> bool {
    reply.error().is_some_and(|error| error.starts_with(b"Cursor not found"))
}
