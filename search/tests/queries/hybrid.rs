//! FT.HYBRID. The bytes of the letters `a` to `z` are vectors of one dimension.

use crate::replica::Replica;

fn shop() -> Replica {
    Replica::with(&[
        "FT.CREATE i SCHEMA t TEXT g TAG v VECTOR FLAT 6 TYPE UINT8 DIM 1 DISTANCE_METRIC L2",
        "HSET 1 t 'tea tea' g x v d",
        "HSET 2 t 'tea jam' g y v b",
        "HSET 3 t jam g x v a",
        "HSET 4 t bread g y v z",
    ])
}

/// The number of results and their fields.
fn ask(replica: &mut Replica, arguments: &str) -> String {
    let reply = replica.ask(&format!("FT.HYBRID i {arguments} PARAMS 4 q a tag x"));
    reply.replace("total_results ", "").replace(" results", "").replace(" warnings execution_time 0", "")
}

#[test]
fn ranks_and_scores_are_fused() {
    let cases = [
        (
            "KNN 2 K 2",
            "3 __key 2 __score 0.0322580645161 __key 1 __score 0.016393442623 __key 3 __score 0.016393442623",
        ),
        ("COMBINE RRF 4 CONSTANT 1 WINDOW 1", "2 __key 1 __score 0.5 __key 3 __score 0.5"),
        ("COMBINE LINEAR 4 ALPHA 1 BETA 2 LIMIT 0 2", "4 __key 1 __score 2.2 __key 2 __score 2"),
        ("COMBINE LINEAR 0 LIMIT 0 1", "4 __key 3 __score 0.7"),
        ("RANGE 2 RADIUS 0.5 COMBINE RRF 2 CONSTANT 0 LOAD 1 @__key", "3 __key 1 __key 3 __key 2"),
        ("KNN 2 K 1 FILTER @g:{y} LOAD 1 @__key", "2 __key 2 __key 1"),
        ("KNN 2 K 2 FILTER 3 @g:{$tag} POLICY ADHOC LOAD 1 @__key", "3 __key 1 __key 3 __key 2"),
    ];
    let mut replica = shop();
    for (options, expected) in cases {
        assert_eq!(ask(&mut replica, &format!("SEARCH tea SCORER DISMAX VSIM @v $q {options}")), expected, "{options}");
    }
}

#[test]
fn each_score_can_have_a_name() {
    let searches = "SEARCH tea SCORER DISMAX YIELD_SCORE_AS ts VSIM @v $q KNN 2 K 2 YIELD_SCORE_AS vs";
    let expected = "3 __key 1 ts 2 all 2 __key 2 ts 1 vs 0.5 all 1.5 __key 3 vs 1 all 1";

    let mut replica = shop();
    for count in [4, 6] {
        let arguments = format!("{searches} COMBINE LINEAR {count} ALPHA 1 BETA 1 YIELD_SCORE_AS all");
        assert_eq!(ask(&mut replica, &arguments), expected);
    }
}

#[test]
fn steps_follow_the_fusion() {
    let cases = [
        ("LOAD 1 @t LIMIT 1 1", "4 t tea jam"),
        ("LOAD * LIMIT 0 1", "4 t tea tea g x v d"),
        ("LOAD 1 @t FILTER 'strlen(@t) < 6' SORTBY 2 @t ASC", "2 t bread t jam"),
        ("GROUPBY 1 @g REDUCE COUNT 0 AS n", "2 g x n 2 g y n 2"),
        ("LIMIT 0 0", "4"),
    ];
    let mut replica = shop();
    for (steps, expected) in cases {
        assert_eq!(ask(&mut replica, &format!("SEARCH tea VSIM @v d {steps}")), expected, "{steps}");
    }
}

#[test]
fn invalid_arguments_are_errors() {
    let cases = [
        ("tea VSIM @v $q", "-SEARCH keyword is required"),
        ("SEARCH tea LIMIT 0 1", "-Unknown argument `LIMIT` in SEARCH"),
        ("SEARCH tea VSIM v $q", "-Missing @ prefix"),
        ("SEARCH tea VSIM @t $q", "-Expected a VECTOR field"),
        ("SEARCH tea VSIM @v $other", "-No such parameter `other`"),
        ("SEARCH tea VSIM @v ab", "-ERR the vector of the query is invalid"),
        ("SEARCH '*=>[KNN 1 @v $q]' VSIM @v $q", "-Vector expressions are not allowed"),
        ("SEARCH tea VSIM @v $q KNN 2 K 0", "-Bad arguments for K"),
        ("SEARCH tea VSIM @v $q RANGE 2 EPSILON 1", "-Missing required argument RADIUS"),
        ("SEARCH tea VSIM @v $q COMBINE LINEAR 2 ALPHA 1", "-Missing value for BETA"),
        ("SEARCH tea VSIM @v $q COMBINE RRF 2 ALPHA 1", "-Unknown argument `ALPHA`"),
        ("SEARCH tea YIELD_SCORE_AS s VSIM @v $q YIELD_SCORE_AS s", "-Property `s` specified more than once"),
        ("SEARCH tea VSIM @v $q NOSORT SORTBY 1 @g", "-NOSORT is not allowed"),
        ("SEARCH tea VSIM @v $q WITHCURSOR", "-WITHCURSOR is not supported"),
    ];
    let mut replica = shop();
    for (arguments, expected) in cases {
        let reply = ask(&mut replica, arguments);
        assert!(reply.starts_with(expected), "{arguments}: {reply}");
    }
}

#[test]
fn every_metric_scores_the_identical_vector_above_the_opposite_one() {
    for metric in ["L2", "IP", "COSINE"] {
        let schema = format!("$.t AS t TEXT $.v AS v VECTOR FLAT 6 TYPE INT8 DIM 1 DISTANCE_METRIC {metric}");
        let mut replica = Replica::with(&[
            &format!("FT.CREATE i ON JSON SCHEMA {schema}"),
            r#"JSON.SET opposite $ '{"t": "tea", "v": [-97]}'"#,
            r#"JSON.SET same $ '{"t": "tea", "v": [97]}'"#,
        ]);
        let reply = ask(&mut replica, "SEARCH tea VSIM @v $q COMBINE LINEAR 0");
        assert!(reply.starts_with("2 __key same "), "{metric}: {reply}");
    }
}
