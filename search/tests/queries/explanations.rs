//! FT.EXPLAIN and FT.EXPLAINCLI.

use crate::replica::Replica;

fn replica() -> Replica {
    Replica::with(&["FT.CREATE i SCHEMA t TEXT u TEXT NOSTEM g TAG INDEXMISSING n NUMERIC p GEO \
                     v VECTOR FLAT 6 TYPE UINT8 DIM 1 DISTANCE_METRIC L2"])
}

#[test]
fn each_node_has_a_line_with_its_depth() {
    let replica = &mut replica();
    let tree = "INTERSECT {\n  @t:UNION {\n    @t:cats\n    @t:+cat(expanded)\n    @t:cat(expanded)\n  }\n  NOT{\n    @u:dog\n  }\n}\n";
    assert_eq!(replica.ask("FT.EXPLAIN i '@t:cats -@u:dog'"), tree);
    assert_eq!(replica.ask("FT.EXPLAINCLI i 'x|y' VERBATIM"), "UNION {   x   y } ");

    assert!(replica.ask("FT.EXPLAIN i (x").starts_with("-Syntax error"));
    assert_eq!(replica.ask("FT.EXPLAIN absent x"), "-absent: no such index");
}

#[test]
fn all_kinds_of_nodes_are_explained() {
    let of_vectors = "`$q` in vector index associated with field @v";
    let cases = [
        ("the", "<empty>"),
        ("*", "<WILDCARD>"),
        ("(x y) z | (v | w)", "UNION { INTERSECT { x y z } v w }"),
        ("~\"x y\"", "OPTIONAL{ EXACT { x y } }"),
        (
            "@t|u:(x y)=>{$weight: 2; $slop: 1}",
            "@t|u:INTERSECT { @t|u:x @t|u:y } => { $weight: 2; $slop: 1; $inorder: false; }",
        ),
        ("x=>{$weight: 0.5}", "x => {$weight: 0.5;}"),
        ("ab* *ab *ab* %ab%", "INTERSECT { PREFIX{ab*} SUFFIX{*ab} INFIX{*ab*} FUZZY{ab} }"),
        ("@g:{x | y*}=>{$weight: 3}", "TAG:@g { x PREFIX{y*} } => { $weight: 3; }"),
        ("ismissing(@g)", "ISMISSING{g}"),
        ("@n>1", "NUMERIC {1.000000 < @n <= inf}"),
        ("@p:[1.5 2 3 mi]", "GEO p:{1.500000,2.000000 --> 3.000000 mi}"),
        (
            "x=>[KNN 2 @v $q EF_RUNTIME 9]",
            &format!(
                "VECTOR {{ x }} => {{K=2 nearest vectors to {of_vectors}, EF_RUNTIME = 9, yields distance as `__v_score`}}"
            ),
        ),
        (
            "@v:[VECTOR_RANGE 0.1 $q]",
            &format!("VECTOR {{Vectors that are within 0.1 distance radius from {of_vectors}}}"),
        ),
    ];

    let replica = &mut replica();
    for (query, expected) in cases {
        let tree = replica.ask(&format!("FT.EXPLAIN i '{query}' VERBATIM PARAMS 2 q a DIALECT 2"));
        assert_eq!(tree.split_whitespace().collect::<Vec<_>>().join(" "), expected);
    }
}
