//! `HIGHLIGHT` and `SUMMARIZE`.

use crate::replica::Replica;

fn plays() -> Replica {
    let filler = "one two three four five six seven eight nine ten";
    Replica::with(&[
        "FT.CREATE i SCHEMA play TEXT txt AS text TEXT year NUMERIC kind TAG",
        &format!(
            "HSET a play 'Henry IV' year 1597 kind henry txt 'Enter KING  HENRY, and lords {filler} more kings {filler} \
             wi\\-fi Müller {filler} the end'"
        ),
    ])
}

#[test]
fn highlight_marks_the_words_that_have_matched() {
    let replica = &mut plays();
    let mut marked = |query: &str| {
        let reply = replica.search("i", query, "RETURN 1 text HIGHLIGHT TAGS < > DIALECT 2");
        let words = reply.split('<').skip(1).map(|part| part.split_once('>').unwrap().0);
        words.collect::<Vec<_>>().join(" ")
    };

    assert_eq!(marked("king henry"), "KING HENRY kings");
    assert_eq!(marked("\"king henry\""), "KING HENRY");
    assert_eq!(marked(r"wi\-fi m*ller | lor* | %entr%"), "Enter lords");
    assert_eq!(marked(r"wi\-fi w'm?ller'"), r"wi\-fi Müller");
    assert_eq!(marked("(king absent) | lords ~end ~absent"), "lords end");
    assert_eq!(marked("-(king absent) @kind:{henry}"), "");
}

#[test]
fn each_field_gets_its_own_style() {
    let replica = &mut plays();
    let mut search = |options: &str| replica.search("i", "henry", options);

    let all = search("HIGHLIGHT");
    for part in ["play <b>Henry</b> IV", "kind henry", "txt Enter KING  <b>HENRY</b>,"] {
        assert!(all.contains(part), "{all}");
    }
    let named = search("HIGHLIGHT FIELDS 1 text");
    assert!(named.contains("play Henry IV") && named.contains("<b>HENRY</b>"), "{named}");
    assert_eq!(search("RETURN 4 play AS p year HIGHLIGHT SUMMARIZE"), "1 a p <b>Henry</b> ...  year 1597");
    assert_eq!(
        search("RETURN 2 play text HIGHLIGHT FIELDS 1 play TAGS [ ] SUMMARIZE FIELDS 1 text LEN 4 SEPARATOR |"),
        "1 a play [Henry] IV text KING HENRY, and lords|"
    );
    assert_eq!(search("NOCONTENT HIGHLIGHT"), "1 a");
}

#[test]
fn a_summary_has_the_best_fragments_in_their_order() {
    let replica = &mut plays();
    let mut summary = |query: &str, options: &str| {
        replica.search("i", query, &format!("RETURN 1 text SUMMARIZE SEPARATOR | {options}")).replace("1 a text ", "")
    };

    assert_eq!(summary("kings müller", "LEN 0"), "KING|kings|Müller|");
    assert_eq!(summary(r"kings müller wi\-fi", "LEN 0 FRAGS 2"), r"KING|wi\-fi Müller|");
    assert_eq!(summary("müller", "LEN 4 HIGHLIGHT"), r"ten wi\-fi <b>Müller</b> one two|");
    assert_eq!(summary("end", "LEN 4"), "ten the end|");
    assert_eq!(summary("@play:iv", "LEN 3 FRAGS 1"), "Enter KING HENRY, and");
    assert_eq!(summary("end", "FRAGS 0"), "");
    assert!(summary("end", "LEN 9223372036854775807 FRAGS 9223372036854775807").ends_with("the end|"));
}

#[test]
fn invalid_options_are_errors() {
    let replica = &mut plays();
    let mut search = |options: &str| replica.search("i", "henry", options);
    assert_eq!(search("HIGHLIGHT FIELDS 1 absent"), "-No such property `absent`");
    assert!(search("HIGHLIGHT TAGS <b>").starts_with("-Bad arguments for HIGHLIGHT"));
    assert!(search("SUMMARIZE FIELDS 2 play").starts_with("-Bad arguments for SUMMARIZE"));
    assert!(search("SUMMARIZE LEN -1").starts_with("-Bad arguments for SUMMARIZE"));
    assert!(replica.ask("FT.AGGREGATE i * HIGHLIGHT").contains("HIGHLIGHT is not supported"));

    let json = &mut Replica::with(&["FT.CREATE i ON JSON SCHEMA $.t TEXT"]);
    assert_eq!(json.search("i", "*", "HIGHLIGHT"), "-HIGHLIGHT/SUMMARIZE is not supported with JSON indexes");
}
