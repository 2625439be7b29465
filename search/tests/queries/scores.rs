//! The scores of each scorer. The expected values are computed from the formulas of Redis 8.

use crate::replica::Replica;

/// The keys in their order, each with its score.
fn scores(replica: &mut Replica, query: &str, scorer: &str) -> Vec<(String, f64)> {
    let reply = replica.search("i", query, &format!("NOCONTENT WITHSCORES DIALECT 2 PARAMS 2 q a SCORER {scorer}"));
    assert!(!reply.starts_with('-'), "{query}: {reply}");
    let parts: Vec<&str> = reply.split(' ').skip(1).collect();
    parts.chunks(2).map(|pair| (pair[0].to_owned(), pair[1].parse().unwrap())).collect()
}

#[track_caller]
fn check(replica: &mut Replica, query: &str, scorer: &str, expected: &[(&str, f64)]) {
    let found = scores(replica, query, scorer);
    let is_near = |((key, score), expected): (&(String, f64), &(&str, f64))| {
        key == expected.0 && (score - expected.1).abs() <= 1e-6 * expected.1
    };
    assert!(found.len() == expected.len() && found.iter().zip(expected).all(is_near), "{found:?} != {expected:?}");
}

/// `BM25STD` for a term that `containing` of `all` documents have, in a document of this part of the average length.
fn bm25(containing: u32, all: u32, frequency: f64, relative_length: f64) -> f64 {
    let rarity = (1.0 + (f64::from(all - containing) + 0.5) / (f64::from(containing) + 0.5)).ln();
    rarity * frequency * 2.2 / (frequency + 1.2 * (0.25 + 0.75 * relative_length))
}

fn library() -> Replica {
    Replica::with(&[
        "FT.CREATE i SCHEMA t TEXT g TAG n NUMERIC v VECTOR FLAT 6 TYPE UINT8 DIM 1 DISTANCE_METRIC L2",
        "HSET one t 'roman road' g p n 1 v c",
        "HSET two t 'roman wall' g p,q,history n 2 v b",
        "HSET three t 'roman card' g p,q,r n 3 v a",
    ])
}

#[test]
fn tags_score_like_words() {
    let replica = &mut library();
    let of = |containing: u32| bm25(containing, 3, 1.0, 1.0);

    let boosted = [("two", of(3) + 10.0 * of(1)), ("one", of(3)), ("three", of(3))];
    check(replica, "roman ~(@g:{history}=>{$weight:10})", "BM25STD", &boosted);
    check(
        replica,
        "@g:{p|q|r}",
        "BM25STD",
        &[("three", of(3) + of(2) + of(1)), ("two", of(3) + of(2)), ("one", of(3))],
    );
    check(replica, "@g:{q} @n:[1 2]", "BM25STD", &[("two", of(2))]);
    check(replica, "@g:{r|x}=>{$weight:3}", "BM25STD", &[("three", 9.0 * of(1))]);
    check(replica, "@g:{q|r}=>{$weight:0}", "BM25STD", &[("two", 0.0), ("three", 0.0)]);
    check(replica, "@g:{w'?'}", "BM25STD", &[("one", of(3)), ("two", of(3)), ("three", of(3))]);
    check(replica, "@g:{q|r}", "DISMAX", &[("two", 1.0), ("three", 1.0)]);
}

#[test]
fn tags_score_in_an_index_without_text() {
    let replica = &mut Replica::with(&["FT.CREATE i SCHEMA g TAG", "HSET one g p", "HSET two g p,q"]);
    let of = |containing: u32| bm25(containing, 2, 1.0, 1.0);
    check(replica, "@g:{p|q}", "BM25STD", &[("two", of(2) + of(1)), ("one", of(2))]);
    check(replica, "*", "BM25STD", &[("one", 1.0), ("two", 1.0)]);
}

#[test]
fn other_conditions_score_as_in_redis() {
    let replica = &mut library();
    check(replica, "@n:[3 3]", "BM25STD", &[("three", 0.0)]);
    check(replica, "@n:[3 3]", "TFIDF", &[("three", 1.0)]);
    check(replica, "@n:[3 3] card", "DISMAX", &[("three", 2.0)]);
    check(replica, "-@n:[1 2]", "TFIDF", &[("three", 0.0)]);
    check(replica, "card", "DOCSCORE", &[("three", 1.0)]);
    check(replica, "*=>[KNN 2 @v $q]", "BM25STD", &[("three", 0.0), ("two", 0.0)]);
    check(replica, "(card road) | wall", "DISMAX", &[("two", 1.0)]);
}

#[test]
fn a_knn_with_a_plain_filter_keeps_the_nearest_first() {
    let replica = &mut library();
    replica.write(&crate::replica::words("HSET three t 'long text without end'"));
    assert_eq!(replica.search("i", "@g:{p}=>[KNN 3 @v $q]", "NOCONTENT DIALECT 2 PARAMS 2 q a"), "3 three two one");
}

#[test]
fn a_pattern_counts_only_its_first_word() {
    let replica = &mut Replica::with(&[
        "FT.CREATE i SCHEMA t TEXT",
        "HSET many t 'cart card carbon'",
        "HSET repeated t 'cargo cargo x'",
        "HSET other t 'card x y'",
    ]);
    let expected =
        [("repeated", bm25(1, 3, 2.0, 1.0)), ("many", bm25(1, 3, 1.0, 1.0)), ("other", bm25(2, 3, 1.0, 1.0))];
    check(replica, "car*", "BM25STD", &expected);
    check(replica, "*ar*", "BM25STD", &expected);
    check(replica, "%carx%", "BM25STD", &[("many", bm25(2, 3, 1.0, 1.0)), ("other", bm25(2, 3, 1.0, 1.0))]);
}

#[test]
fn the_weights_of_fields_count_in_frequencies_and_lengths() {
    let replica = &mut Replica::with(&[
        "FT.CREATE i SCHEMA title TEXT WEIGHT 10.7 body TEXT WEIGHT 0.5",
        "HSET a title 'red fox' body 'fox den'",
        "HSET b title 'cats' body 'fox x y cats'",
    ]);
    let average = (22.0 + 14.0) / 2.0;
    let of_a = bm25(2, 2, 11.0, 22.0 / average);
    let of_b = bm25(2, 2, 1.0, 14.0 / average);

    check(replica, "fox", "BM25STD", &[("a", of_a), ("b", of_b)]);
    check(replica, "@title:fox", "BM25STD", &[("a", of_a)]);
    check(replica, "fox", "BM25STD.NORM", &[("a", 1.0), ("b", of_b / of_a)]);
    check(replica, "fox", "BM25STD.TANH", &[("a", (of_a / 4.0).tanh()), ("b", (of_b / 4.0).tanh())]);
    check(replica, "fox", "TFIDF", &[("a", 1.0), ("b", 1.0 / 11.0)]);
    check(replica, "fox", "TFIDF.DOCNORM", &[("a", 0.5), ("b", 1.0 / 14.0)]);
    check(replica, "fox", "BM25", &[("a", 11.0 / (11.0 + 0.6 * 19.0)), ("b", 1.0 / (1.0 + 0.6 * 19.0))]);
    check(
        replica,
        "*",
        "BM25STD",
        &[("b", 2.2 / (1.3 + 0.9 * 14.0 / average)), ("a", 2.2 / (1.3 + 0.9 * 22.0 / average))],
    );

    // A stem counts a fifth of its field's weight, and none of its word's.
    check(replica, "cat=>{$weight: 5}", "DISMAX", &[("b", 3.0)]);
    check(replica, "cats=>{$weight: 5}", "DISMAX", &[("b", 55.0)]);
    check(replica, "((red | den)=>{$weight: 7})=>{$weight: 2}", "DISMAX", &[("a", 20.0)]);
}

#[test]
fn tfidf_divides_by_the_distance_of_the_words() {
    let replica = &mut Replica::with(&[
        "FT.CREATE i SCHEMA t TEXT u TEXT",
        "HSET far t 'red x y fox'",
        "HSET apart t 'red z' u fox",
        "HSET near t 'red the fox'",
    ]);
    let expected = [("near", 2.0), ("apart", 1.0), ("far", 2.0 / 3.0)];
    check(replica, "red fox", "TFIDF", &expected);
    check(replica, "red | fox", "TFIDF", &expected);

    replica.indexes.give_up_positions();
    check(replica, "red fox", "TFIDF", &expected);
}

#[test]
fn the_rarity_of_tfidf_counts_one_more_document() {
    let replica = &mut Replica::with(&["FT.CREATE i SCHEMA t TEXT", "HSET a t red", "HSET b t fox"]);
    check(replica, "red", "TFIDF", &[("a", 2.0)]);
}
