//! Table rows of the commands that read a search index. The session runs them (`session/search.rs`). The commands that
//! change definitions belong to the keyspace.

use quorate_keyspace::level;
use quorate_keyspace::spec::{Arg, Command, Group, Meta, acl, flag};

use crate::dispatch::{ServerHandler, SessionOp};

const SEARCH: Meta =
    Meta { since: "8.0.0", group: Group::Search, acl: acl::SEARCH, level: level::SEARCH, ..Meta::BASE };
const READS: Meta = Meta { flags: flag::READONLY | flag::NOSCRIPT, tips: &["dont_cache"], ..SEARCH };
const EXTENDED_READS: Meta = Meta { level: level::EXTENDED_SEARCH, ..READS };

const INDEX: Arg = Arg::string("index");
const QUERY: Arg = Arg::string("query");
const CURSOR_ID: Arg = Arg::int("cursor-id");
const COUNT: Arg = Arg::int("count");
const PAGE_SIZE: Arg = Arg::int("page-size").token("COUNT").optional();

const FIELDS: &[Arg] = &[COUNT, Arg::string("field").multiple()];
const PAIRS: &[Arg] = &[COUNT, Arg::block("parameter", &[Arg::string("name"), Arg::string("value")]).multiple()];
const ORDER: &[Arg] = &[Arg::word("asc", "ASC"), Arg::word("desc", "DESC")];
const NUMBERS: &[Arg] = &[Arg::string("field"), Arg::double("min"), Arg::double("max")];
const CIRCLE: &[Arg] = &[
    Arg::string("field"),
    Arg::double("longitude"),
    Arg::double("latitude"),
    Arg::double("radius"),
    Arg::string("unit"),
];

const VERBATIM: Arg = Arg::word("verbatim", "VERBATIM").optional();
const SCORER: Arg = Arg::string("scorer").token("SCORER").optional();
const LIMIT: Arg = Arg::block("limit", &[Arg::int("offset"), COUNT]).token("LIMIT").optional();
const PARAMS: Arg = Arg::block("params", PAIRS).token("PARAMS").optional();
const TIMEOUT: Arg = Arg::int("milliseconds").token("TIMEOUT").optional();
const DIALECT: Arg = Arg::int("dialect").token("DIALECT").optional();

const TEXT_FIELDS: Arg = Arg::block("fields", FIELDS).token("FIELDS").optional();
const SUMMARY: &[Arg] = &[
    Arg::word("summarize", "SUMMARIZE"),
    TEXT_FIELDS,
    Arg::int("fragments").token("FRAGS").optional(),
    Arg::int("words").token("LEN").optional(),
    Arg::string("separator").token("SEPARATOR").optional(),
];
const HIGHLIGHT: &[Arg] = &[
    Arg::word("highlight", "HIGHLIGHT"),
    TEXT_FIELDS,
    Arg::block("tags", &[Arg::string("opening"), Arg::string("closing")]).token("TAGS").optional(),
];

const SEARCH_ARGS: &[Arg] = &[
    INDEX,
    QUERY,
    Arg::word("nocontent", "NOCONTENT").optional(),
    VERBATIM,
    Arg::word("withscores", "WITHSCORES").optional(),
    Arg::word("withsortkeys", "WITHSORTKEYS").optional(),
    Arg::block("filter", NUMBERS).token("FILTER").optional().multiple_token(),
    Arg::block("geofilter", CIRCLE).token("GEOFILTER").optional().multiple_token(),
    Arg::block("inkeys", &[COUNT, Arg::string("key").multiple()]).token("INKEYS").optional(),
    Arg::block("return", FIELDS).token("RETURN").optional(),
    Arg::block("summarize", SUMMARY).optional(),
    Arg::block("highlight", HIGHLIGHT).optional(),
    Arg::int("slop").token("SLOP").optional(),
    Arg::word("inorder", "INORDER").optional(),
    SCORER,
    Arg::block("sortby", &[Arg::string("field"), Arg::one_of("order", ORDER).optional()]).token("SORTBY").optional(),
    LIMIT,
    PARAMS,
    TIMEOUT,
    DIALECT,
];

const EXPLAIN_ARGS: &[Arg] = &[INDEX, QUERY, VERBATIM, PARAMS, DIALECT];

const REDUCER: &[Arg] = &[
    Arg::string("function").token("REDUCE"),
    COUNT,
    Arg::string("argument").optional().multiple(),
    Arg::string("name").token("AS").optional(),
];
const GROUPING: &[Arg] =
    &[COUNT, Arg::string("field").multiple(), Arg::block("reducer", REDUCER).optional().multiple()];
const STEPS: &[Arg] = &[
    Arg::block("apply", &[Arg::string("expression"), Arg::string("name").token("AS")]).token("APPLY"),
    Arg::string("expression").token("FILTER"),
    Arg::block("groupby", GROUPING).token("GROUPBY"),
    Arg::block("sortby", FIELDS).token("SORTBY"),
    Arg::block("limit", &[Arg::int("offset"), COUNT]).token("LIMIT"),
];
const CURSOR: &[Arg] =
    &[Arg::word("withcursor", "WITHCURSOR"), PAGE_SIZE, Arg::int("milliseconds").token("MAXIDLE").optional()];

const AGGREGATE_ARGS: &[Arg] = &[
    INDEX,
    QUERY,
    VERBATIM,
    Arg::word("addscores", "ADDSCORES").optional(),
    SCORER,
    Arg::block("load", FIELDS).token("LOAD").optional(),
    Arg::one_of("step", STEPS).optional().multiple(),
    Arg::block("cursor", CURSOR).optional(),
    PARAMS,
    TIMEOUT,
    DIALECT,
];

const SCORE_NAME: Arg = Arg::string("name").token("YIELD_SCORE_AS").optional();
const OPTIONS: &[Arg] = &[COUNT, Arg::string("option").multiple()];
const REACHES: &[Arg] = &[Arg::block("knn", OPTIONS).token("KNN"), Arg::block("range", OPTIONS).token("RANGE")];
const FUSIONS: &[Arg] = &[Arg::block("rrf", OPTIONS).token("RRF"), Arg::block("linear", OPTIONS).token("LINEAR")];
const VECTOR_SEARCH: &[Arg] = &[
    Arg::string("field"),
    Arg::string("vector"),
    Arg::one_of("reach", REACHES).optional(),
    Arg::string("filter").token("FILTER").optional(),
    SCORE_NAME,
];

const HYBRID_ARGS: &[Arg] = &[
    INDEX,
    Arg::block("search", &[QUERY, SCORER, SCORE_NAME]).token("SEARCH"),
    Arg::block("vsim", VECTOR_SEARCH).token("VSIM"),
    Arg::one_of("combine", FUSIONS).token("COMBINE").optional(),
    Arg::block("load", FIELDS).token("LOAD").optional(),
    Arg::one_of("step", STEPS).optional().multiple(),
    Arg::word("nosort", "NOSORT").optional(),
    PARAMS,
    TIMEOUT,
];

const PROFILED: &[Arg] =
    &[Arg::word("search", "SEARCH"), Arg::word("aggregate", "AGGREGATE"), Arg::word("hybrid", "HYBRID")];
const PROFILE_ARGS: &[Arg] = &[
    INDEX,
    Arg::one_of("command", PROFILED),
    Arg::word("limited", "LIMITED").optional(),
    Arg::string("argument").token("QUERY").multiple(),
];

const fn row(op: SessionOp, meta: Meta) -> Command<ServerHandler> {
    Command { meta, handler: ServerHandler::Session(op), subcommands: &[] }
}

pub(super) static TABLE: &[Command<ServerHandler>] = &[
    row(
        SessionOp::Query,
        Meta {
            name: "ft.search",
            summary: "Returns the documents of a search index that match a query.",
            complexity: "O(N) for the N documents that the terms of the query match",
            arity: -3,
            args: SEARCH_ARGS,
            ..READS
        },
    ),
    row(
        SessionOp::Query,
        Meta {
            name: "ft.aggregate",
            summary: "Transforms, groups and sorts the documents that match a query.",
            complexity: "O(N) for each step with N rows, and O(N*log(N)) for SORTBY",
            arity: -3,
            args: AGGREGATE_ARGS,
            ..READS
        },
    ),
    row(
        SessionOp::Query,
        Meta {
            name: "ft.explain",
            summary: "Returns the tree of a query as one text.",
            complexity: "O(N) for a query of N terms",
            arity: -3,
            args: EXPLAIN_ARGS,
            ..EXTENDED_READS
        },
    ),
    row(
        SessionOp::Query,
        Meta {
            name: "ft.explaincli",
            summary: "Returns the tree of a query as a list of lines.",
            complexity: "O(N) for a query of N terms",
            arity: -3,
            args: EXPLAIN_ARGS,
            ..EXTENDED_READS
        },
    ),
    row(
        SessionOp::Query,
        Meta {
            name: "ft.hybrid",
            summary: "Searches by text and by a vector, and fuses both rankings.",
            complexity: "That of FT.SEARCH for each of the two searches",
            arity: -7,
            args: HYBRID_ARGS,
            ..EXTENDED_READS
        },
    ),
    row(
        SessionOp::Query,
        Meta {
            name: "ft.profile",
            summary: "Runs a query, and reports the time of each stage.",
            complexity: "That of the query",
            arity: -5,
            args: PROFILE_ARGS,
            ..EXTENDED_READS
        },
    ),
    row(
        SessionOp::Query,
        Meta {
            name: "ft.info",
            summary: "Returns the definition and the statistics of a search index.",
            complexity: "O(N) for the N fields of the index",
            arity: 2,
            args: &[INDEX],
            ..READS
        },
    ),
    row(
        SessionOp::Query,
        Meta {
            name: "ft.tagvals",
            summary: "Returns the distinct values of a tag field.",
            complexity: "O(N) for the N values",
            arity: 3,
            args: &[INDEX, Arg::string("field")],
            ..READS
        },
    ),
    Command {
        meta: Meta {
            name: "ft.cursor",
            summary: "Container for commands on the cursors of FT.AGGREGATE.",
            complexity: "Depends on the subcommand.",
            arity: -2,
            ..SEARCH
        },
        handler: ServerHandler::Container,
        subcommands: &[
            row(
                SessionOp::DeleteCursor,
                Meta {
                    name: "del",
                    summary: "Closes a cursor.",
                    complexity: "O(N) for the N remaining rows",
                    arity: 4,
                    args: &[INDEX, CURSOR_ID],
                    ..READS
                },
            ),
            row(
                SessionOp::ReadCursor,
                Meta {
                    name: "read",
                    summary: "Returns the next rows of a cursor.",
                    complexity: "O(N) for the N returned rows",
                    arity: -4,
                    args: &[INDEX, CURSOR_ID, PAGE_SIZE],
                    ..READS
                },
            ),
        ],
    },
];
