//! Quotes, escapes, parameters, precedence and attributes mean what they do in Redis.

use crate::replica::Replica;

fn cellar() -> Replica {
    Replica::with(&[
        "FT.CREATE i SCHEMA t TEXT INDEXEMPTY INDEXMISSING u TEXT NOSTEM g TAG n NUMERIC v VECTOR FLAT 6 TYPE UINT8 DIM 1 \
         DISTANCE_METRIC L2",
        "HSET red t 'red wine' u 'Müller 1999' g 'new york,wi-fi' n 1 v a",
        "HSET glasses t 'wine glasses, red' u run g Müller n 1 v b",
        "HSET empty t '' u 'the lord' n 1 v c",
        r"HSET escaped t 'wi\-fi \$5 a\*b' u wine g 'C:\Users,a*b' n 2 v d",
        "HSET missing u 'red winter' n -3 v e",
    ])
}

/// Each case has a query, its options, and its keys in alphabetical order or the start of its error.
fn check(dialect: u8, cases: &[(&str, &str, &str)]) {
    let mut replica = cellar();
    for (query, options, expected) in cases {
        let reply = replica.search("i", query, &format!("NOCONTENT DIALECT {dialect} {options}"));
        if expected.starts_with('-') {
            assert!(reply.starts_with(expected), "{query} {options}: {reply}");
            continue;
        }

        let mut keys: Vec<&str> = reply.split(' ').skip(1).collect();
        keys.sort_unstable();
        assert!(!reply.starts_with('-'), "{query} {options}: {reply}");
        assert_eq!(keys.join(" "), *expected, "{query} {options}");
    }
}

#[test]
fn single_quotes_make_a_phrase_in_dialect_2() {
    check(
        2,
        &[
            ("@t:'red wine'", "", "red"),
            ("-'red wine' @t:wine", "", "glasses"),
            ("red'wine", "", "glasses red"),
            ("@t:'' @n:[1 1]", "", "empty"),
            ("@t:(\"\") @n:[1 1]", "", "empty"),
            ("@u:''", "", "-Use `INDEXEMPTY`"),
            ("''", "INFIELDS 1 u", ""),
        ],
    );
    check(1, &[("@t:'red wine'", "", "glasses red"), ("@t:'' @n:[1 1]", "", "empty")]);
}

#[test]
fn a_quoted_text_can_have_stars() {
    check(
        2,
        &[
            ("*\"ine\"", "", "escaped glasses red"),
            ("*'inte'*", "", "missing"),
            ("'wi-f'*", "", "escaped"),
            ("\"red wi\"*", "", "missing red"),
            ("@g:{*'-fi'}", "", "red"),
        ],
    );
}

#[test]
fn no_condition_is_dropped() {
    check(
        2,
        &[
            ("\"the\" @n:[1 1]", "", ""),
            ("\"!\" @n:[1 1]", "", ""),
            ("@t:$p @n:[1 1]", "PARAMS 2 p the", ""),
            ("@t:$p @n:[1 1]", "PARAMS 2 p ''", "empty"),
            ("@u:$p", "PARAMS 2 p ''", "-Use `INDEXEMPTY`"),
            ("@t:wine", "INFIELDS 1 u", ""),
            ("@t:(@u:wine)", "", "-Syntax error"),
            ("wine=>", "", "-Syntax error"),
        ],
    );
    check(1, &[("@t:@u:wine", "", "")]);
}

#[test]
fn stopwords_do_not_restrict_a_knn() {
    check(
        2,
        &[
            ("(~@t:(is | it))=>[KNN 2 @v $q]", "PARAMS 2 q a", "glasses red"),
            ("the=>[KNN 1 @v $q]", "PARAMS 2 q e", "missing"),
            ("~@t:(is | it)", "", ""),
        ],
    );
}

#[test]
fn a_question_mark_is_one_character() {
    check(
        2,
        &[
            ("w'm?ller'", "", "red"),
            ("w\"M?LL*\"", "", "red"),
            ("w'm??ller'", "", ""),
            ("w'*?ller'", "", "red"),
            ("w'm*??ller'", "", ""),
            ("@g:{w'm?ller'}", "", "glasses"),
            ("w'$p'", "PARAMS 2 p m?ller", "red"),
            (r"w'?\*?'", "", "escaped"),
            (r"@g:{*\*b}", "", "escaped"),
        ],
    );
}

#[test]
fn a_parameter_loses_the_escapes_of_its_punctuation() {
    check(
        2,
        &[
            ("@t:$p", r"PARAMS 2 p wi\-fi", "escaped"),
            ("@t:$p", "PARAMS 2 p wi-fi", "escaped"),
            ("@t:$p*", r"PARAMS 2 p wi\-", "escaped"),
            ("%$p%", r"PARAMS 2 p wi\-f", "escaped"),
            ("@g:{$p}", r"PARAMS 2 p wi\-fi", "red"),
            ("@g:{$p}", r"PARAMS 2 p C:\Users", "escaped"),
            ("@g:{$p}", r"PARAMS 2 p C\:\\Users", "escaped"),
            (r#"@g:{"C:\Users"}"#, "", "escaped"),
            ("\"$5\"", "PARAMS 2 5 wine", "escaped"),
        ],
    );
}

#[test]
fn the_pieces_of_a_tag_are_joined_by_one_space() {
    check(
        2,
        &[
            ("@g:{ new   york }", "", "red"),
            ("@g:{new $p}", "PARAMS 2 p york", "red"),
            ("@g:{$a 'york'}", "PARAMS 2 a new", "red"),
            (r"@g:{new\ york}", "", "red"),
            (r"@g:{new\ \ york}", "", ""),
        ],
    );
}

#[test]
fn spaces_and_case_are_free_between_tokens() {
    check(
        2,
        &[
            ("ISMISSING ( @t )", "", "missing"),
            ("@t | u : winter", "", "missing"),
            ("% winte %", "", "escaped glasses missing red"),
            ("@n:[- 3 -3]", "", "missing"),
            ("@n==-$p", "PARAMS 2 p 3", "missing"),
        ],
    );
}

#[test]
fn operators_cover_what_they_do_in_redis() {
    check(
        1,
        &[
            ("@t:red wine", "", "glasses red"),
            ("@t:red mül*", "", "red"),
            ("@t:the lord", "", "empty"),
            ("@t:red wine 1999", "", "red"),
            ("@t:red 1999", "", ""),
            ("wine gla* | 1999", "", "glasses red"),
            ("@t:wine ~red -glasses", "", "glasses red"),
        ],
    );
    check(2, &[("@t:red müller", "", "red"), ("@t:red mül*", "", "red"), ("@t:wine ~red -glasses", "", "red")]);
}

#[test]
fn only_a_named_field_keeps_a_word_from_its_stem() {
    check(2, &[("running", "", "glasses"), ("@u:running", "", "")]);
}

#[test]
fn attributes_apply_or_fail() {
    check(
        2,
        &[
            ("@t:(wine red)=>{$slop: 0}", "", "red"),
            ("(@t:(wine red)=>{$weight: 2})=>{$slop: 0}", "", "red"),
            ("(wine red)=>{$slop: -1}", "SLOP 0", "red"),
            ("\"wine red\"=>{$slop: 1}", "", ""),
            ("(wine red)=>{$slop: -2}", "", "-Syntax error"),
            ("(wine red)=>{$ef_runtime: 5}", "", "-Invalid attribute"),
            ("(@v:[VECTOR_RANGE 1 $q] red)=>{$yield_distance_as: d}", "PARAMS 2 q a", "-Invalid attribute"),
            ("@v:[VECTOR_RANGE 1 $q]=>{$yield_distance_as: n}", "PARAMS 2 q a", "-Property `n` already exists"),
            ("*=>[KNN 1 @v $q AS a]=>{$yield_distance_as: b}", "PARAMS 2 q a", "-Distance field was specified twice"),
            ("*=>[KNN 1 @v $q AS \"d\"]", "PARAMS 2 q a SORTBY d", "red"),
        ],
    );
}

#[test]
fn an_empty_parameter_matches_no_tag_without_indexempty() {
    check(
        2,
        &[
            ("@g:{$p}", "PARAMS 2 p ''", ""),
            ("@g:{$p | müller}", "PARAMS 2 p ''", "glasses"),
            ("@g:{müller | \"\"}", "", "-Use `INDEXEMPTY`"),
        ],
    );
}
