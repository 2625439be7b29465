//! The options of FT.SEARCH, dialect 3, FT.PROFILE and FT.INFO.

use crate::replica::Replica;

fn towns() -> Replica {
    Replica::with(&[
        "FT.CREATE i SCHEMA t TEXT SORTABLE n NUMERIC at GEO v VECTOR FLAT 6 TYPE UINT8 DIM 1 DISTANCE_METRIC L2",
        "HSET a t Oslo n 1 at 10.75,59.91 v a",
        "HSET b t Rome n 2.5 at 12.5,41.9 v b",
        "HSET c t Bern n 3 v c",
    ])
}

#[test]
fn options_restrict_the_matches() {
    let cases = [
        ("* FILTER n (1 +inf", "2 b c"),
        ("* FILTER n 2 3 FILTER n -inf (3", "1 b"),
        ("* GEOFILTER at 12 42 100 km", "1 b"),
        ("* INKEYS 3 c a none", "2 a c"),
        ("'*=>[KNN 1 @v $q]' FILTER n 2 3 PARAMS 2 q a DIALECT 2", "1 b"),
        ("* FILTER t 1 2", "0"),
        ("* FILTER t 1 2 DIALECT 2", "-Field is not a numeric field, field: t"),
        ("* FILTER n one 2", "-Bad lower range: one"),
        ("* GEOFILTER at 12 42 100 yards", "-Bad arguments for GEOFILTER: the unit must be m, km, mi or ft"),
        ("* SORTBY n SORTBY t", "-Multiple SORTBY steps are not allowed"),
        ("* DIALECT 5", "-DIALECT requires a non negative integer >=1 and <= 4"),
        ("* SORTBY n DESC WITHSORTKEYS LIMIT 1 1", "3 b #2.5"),
        ("* SORTBY t WITHSORTKEYS WITHPAYLOADS LIMIT 0 1 FORMAT STRING", "3 c nil $bern"),
    ];
    let mut replica = towns();
    for (arguments, expected) in cases {
        assert_eq!(replica.ask(&format!("FT.SEARCH i {arguments} NOCONTENT")), expected, "{arguments}");
    }
}

#[test]
fn dialect_3_shows_all_matches_of_a_path() {
    let mut replica = Replica::with(&[
        "FT.CREATE i ON JSON SCHEMA $.s[*] AS s NUMERIC $.t AS t TAG SORTABLE $.p AS p NUMERIC SORTABLE",
        r#"JSON.SET k $ {"s":[4,2],"t":"x","p":9}"#,
    ]);
    let cases = [
        ("SEARCH i * RETURN 3 s t p DIALECT 2", "1 k s 4 t x p 9"),
        ("SEARCH i * RETURN 5 s t p $.s $.none DIALECT 3", "1 k s [4,2] t x p 9 $.s [[4,2]]"),
        ("SEARCH i * DIALECT 4", r#"1 k $ [{"s":[4,2],"t":"x","p":9}]"#),
        ("AGGREGATE i * LOAD 1 @s APPLY @s*2 AS twice DIALECT 3", "1 s [4,2] twice 8"),
        ("AGGREGATE i * GROUPBY 1 @t REDUCE SUM 1 @s AS a REDUCE TOLIST 1 @s AS b DIALECT 3", "1 t x a 4 b [4,2]"),
    ];
    for (command, expected) in cases {
        assert_eq!(replica.ask(&format!("FT.{command}")), expected, "{command}");
    }
}

#[test]
fn a_profile_has_the_result_and_the_stages() {
    let mut replica = towns();
    let mut stages = |arguments: &str| {
        let reply = replica.ask(&format!("FT.PROFILE i {arguments}"));
        reply.replace("Type ", "").replace("Time 0 Results processed ", "").replace(" 0 Result processors profile", ":")
    };

    assert_eq!(
        stages("SEARCH QUERY '@n:[2 3]' NOCONTENT LIMIT 0 1"),
        "2 b Shards Total profile time: Parser 0 Index 2 Scorer 2 Sorter 1 Loader 1 \
         Coordinator Total Coordinator time: Sorter 1"
    );
    assert!(stages("AGGREGATE LIMITED QUERY * GROUPBY 0 REDUCE COUNT 0 AS n").ends_with("Merger 1 Grouper 1"));
    assert!(stages("HYBRID QUERY SEARCH rome VSIM @v a").ends_with("Hybrid Merger 3 Sorter 3"));
    assert_eq!(stages("AGGREGATE QUERY * WITHCURSOR"), "-FT.PROFILE does not support cursor");
    assert_eq!(stages("SEARCH * LIMIT 0 1"), "-The QUERY keyword is expected");
}

#[test]
fn an_explanation_accepts_the_steps_of_an_aggregation() {
    let mut replica = towns();
    let lines = replica.ask("FT.EXPLAINCLI i * GROUPBY 1 @t");
    assert!(lines.contains("WILDCARD"), "{lines}");
}

#[test]
fn sortable_fields_of_json_documents_keep_their_case() {
    let mut replica = Replica::with(&[
        "FT.CREATE i ON JSON SCHEMA $.t AS t TEXT SORTABLE",
        r#"JSON.SET lower $ '{"t":"apple"}'"#,
        r#"JSON.SET upper $ '{"t":"Pear"}'"#,
    ]);
    assert_eq!(replica.search("i", "*", "NOCONTENT WITHSORTKEYS SORTBY t"), "2 upper $Pear lower $apple");
    assert_eq!(replica.search("i", "pear", "RETURN 1 t DIALECT 3"), "1 upper t Pear");
}

#[test]
fn load_returns_a_whole_array_of_numbers() {
    let mut replica =
        Replica::with(&["FT.CREATE i ON JSON SCHEMA $.n AS n NUMERIC", r#"JSON.SET a $ '{"n":[1,2,3]}'"#]);
    assert_eq!(replica.ask("FT.AGGREGATE i '@n:[2 3]' LOAD 1 @n"), "1 n [1,2,3]");
}

#[test]
fn a_path_needs_no_dot_after_its_dollar_sign() {
    let mut replica =
        Replica::with(&["FT.CREATE i ON JSON SCHEMA $g[*] AS g TAG", r#"JSON.SET a $ '{"g":["x","y"],"n":1}'"#]);
    assert_eq!(replica.search("i", "@g:{y}", "RETURN 1 $n"), "1 a $n 1");
}
