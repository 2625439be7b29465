//! The steps and the expressions of FT.AGGREGATE.

use crate::replica::{Replica, words};

fn sales() -> Replica {
    Replica::with(&[
        "FT.CREATE sales SCHEMA city TAG SORTABLE amount NUMERIC SORTABLE items TEXT",
        "HSET 1 city Oslo amount 10 items 'tea, jam'",
        "HSET 2 city Oslo amount 30 items tea",
        "HSET 3 city Rome amount 5 items jam",
    ])
}

#[test]
fn steps_run_in_their_order() {
    let cases = [
        ("GROUPBY 1 @city REDUCE SUM 1 @amount AS sum SORTBY 2 @sum ASC", "2 city Rome sum 5 city Oslo sum 40"),
        ("FILTER '@amount > 5' GROUPBY 0 REDUCE AVG 1 @amount", "1 __generated_aliasavgamount 20"),
        (
            "LOAD 1 @items APPLY split(@items) AS item GROUPBY 1 @item REDUCE COUNT 0 AS n",
            "2 item jam n 2 item tea n 2",
        ),
        (
            "GROUPBY 0 REDUCE FIRST_VALUE 4 @city BY @amount ASC AS c REDUCE QUANTILE 2 @amount 0.5 AS m",
            "1 c Rome m 10",
        ),
        (
            "GROUPBY 0 REDUCE MIN 1 @amount AS a REDUCE MAX 1 @amount AS b REDUCE QUANTILE 2 @amount 0.5 AS c",
            "1 a 5 b 30 c 10",
        ),
        ("GROUPBY 0 REDUCE TOLIST 1 @amount AS a REDUCE STDDEV 1 @amount AS b", "1 a 5 10 30 b 13.2287565553"),
        ("GROUPBY 1 @amount REDUCE COUNT 0 AS n SORTBY 1 @n LIMIT 1 1", "3 amount 10 n 1"),
        ("LOAD 1 __key SORTBY 2 @amount DESC LIMIT 1 1", "3 __key 1 amount 10"),
        ("APPLY upper(@items) AS loud", "-Property `items` not loaded nor in pipeline"),
        ("GROUPBY 1 @city SORTBY 1 @amount", "-Property `amount` not loaded nor in schema"),
        ("GROUPBY 1 @other", "-No such property `other`"),
        ("GROUPBY 1 @city REDUCE COUNT 0 AS city", "-Property `city` specified more than once"),
        ("APPLY 'split(\",\")' AS none GROUPBY 1 @none", "1 none nil"),
    ];
    let mut replica = sales();
    for (steps, expected) in cases {
        assert_eq!(replica.ask(&format!("FT.AGGREGATE sales * {steps}")), expected, "{steps}");
    }
}

#[test]
fn reducers_treat_lists_and_missing_values_as_redis_does() {
    let lists = "LOAD 2 @items @none APPLY split(@items) AS list APPLY 'split(\"1,2\")' AS numbers GROUPBY 0 REDUCE";
    let cases = [
        ("SUM 1 @none", "nan"),
        ("MIN 1 @none", "inf"),
        ("SUM 1 @numbers", "nan"),
        ("QUANTILE 3 @numbers 1 500", "2"),
        ("COUNT_DISTINCT 1 @list", "3"),
        ("TOLIST 1 @list", "jam tea"),
        ("FIRST_VALUE 1 @none", "nil"),
        ("COUNT_DISTINCT 1 @none", "0"),
    ];
    let mut replica = sales();
    for (reducer, expected) in cases {
        let reply = replica.ask(&format!("FT.AGGREGATE sales * {lists} {reducer} AS it"));
        assert_eq!(reply, format!("1 it {expected}"), "{reducer}");
    }
}

#[test]
fn a_row_knows_the_terms_through_which_it_has_matched() {
    let cases = [
        ("'tea | jam' APPLY matched_terms() AS it", "3 it tea jam it tea it jam"),
        ("'@city:{oslo} ~ja*' APPLY matched_terms() AS it", "2 it oslo jam it oslo"),
        ("'tea jam' LIMIT 0 1 APPLY matched_terms(1) AS it", "1 it tea"),
        ("'-tea' APPLY matched_terms() AS it", "1 it nil"),
        ("tea GROUPBY 0 APPLY matched_terms() AS it", "1 it nil"),
    ];
    let mut replica = sales();
    for (arguments, expected) in cases {
        assert_eq!(replica.ask(&format!("FT.AGGREGATE sales {arguments} DIALECT 2")), expected, "{arguments}");
    }
}

#[test]
fn sorting_by_no_field_keeps_all_rows() {
    let mut replica = Replica::with(&["FT.CREATE i SCHEMA n NUMERIC"]);
    (0..11).for_each(|n| replica.write(&words(&format!("HSET {n} n {n}"))));
    assert_eq!(replica.ask("FT.AGGREGATE i * SORTBY 0 GROUPBY 0 REDUCE COUNT 0 AS n"), "1 n 11");
    assert_eq!(replica.ask("FT.AGGREGATE i * SORTBY 0 MAX 2 GROUPBY 0 REDUCE COUNT 0 AS n"), "1 n 2");
}

#[test]
fn expressions_have_their_values() {
    let cases = [
        ("1 + 2 * 3 ^ 2 - -1", "20"),
        ("7 % 4 / 2", "1.5"),
        ("1 < 2 && !(2 == 3)", "1"),
        ("0 && 1 + \"x\"", "0"),
        ("format(\"%s%%\", substr(\"abcd\", 1, -1))", "bc%"),
        ("timefmt(day(1700000000))", "2023-11-14T00:00:00Z"),
        ("parsetime(\"2023-11-14\", \"%F\")", "1699920000"),
        ("parsetime(\"2020-03-01 13\", \"%F %H\")", "1583067600"),
        ("floor(geodistance(\"0,0\", 0, 1) / 1000)", "111"),
    ];
    let mut replica = sales();
    for (expression, expected) in cases {
        let reply = replica.ask(&format!("FT.AGGREGATE sales @city:{{rome}} APPLY '{expression}' AS it"));
        assert_eq!(reply, format!("1 it {expected}"), "{expression}");
    }

    assert!(replica.ask(&format!("FT.AGGREGATE sales * FILTER {}", "(".repeat(10_000))).contains("levels of nesting"));
    assert_eq!(replica.ask(&format!("FT.AGGREGATE sales * FILTER {}0", "0+".repeat(10_000))), "0");
}
