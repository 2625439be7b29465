//! The operators and functions of APPLY and FILTER. The expected values follow from the source of RediSearch 8.4.

use crate::replica::Replica;

/// Checks the value of each expression, or the start of its error after `-`.
fn check(cases: &[(&str, &str)]) {
    let mut replica = Replica::with(&["FT.CREATE i SCHEMA n NUMERIC", "HSET k n 7 word Müller"]);
    for (expression, expected) in cases {
        let steps = format!("LOAD 3 n word absent APPLY '{expression}' AS it");
        let reply = replica.ask(&format!("FT.AGGREGATE i * {steps}"));
        match reply.strip_prefix("1 n 7 word Müller it ") {
            Some(value) => assert_eq!(value, *expected, "{expression}"),
            None => assert!(expected.starts_with('-') && reply.starts_with(expected), "{expression}: {reply}"),
        }
    }
}

#[test]
fn operators_have_their_precedences() {
    check(&[
        ("2 ^ 3 ^ 2", "512"),
        ("-2 ^ 2", "4"),
        ("2 * @n ^ 2 % 5", "3"),
        ("10 - 4 - 3", "3"),
        ("!@n == 8", "1"),
        ("!0 && 0", "0"),
        ("1 || 0 && 0", "1"),
        ("!!@n", "7"),
        ("1 < @n < 3", "-Syntax error"),
        ("@n = 7", "-Syntax error"),
        ("n + 1", "-Unknown symbol 'n'"),
        ("round(1)", "-Unknown function name 'round'"),
        ("abs(1, 2)", "-Function 'abs' expects 1 arguments, but got 2"),
        ("split()", "-Function 'split' expects between 1 and 3 arguments, but got 0"),
    ]);
    check(&[(&"2^".repeat(10_000), "-Syntax error")]);
}

#[test]
fn values_convert_as_in_redis() {
    check(&[
        ("@n / 0", "inf"),
        ("-1 / 0", "-inf"),
        ("@n % 0", "nan"),
        ("-7 % 4", "-3"),
        ("\"1e2\" + 1", "101"),
        ("\"\" + 1", "-Could not convert value to a number"),
        ("\"0x10\" + 1", "-Could not convert value to a number"),
        ("to_number(\"1e999\")", "-to_number: cannot convert string '1e999'"),
        ("to_number(\"-inf\")", "-inf"),
        ("abs(\"\")", "nan"),
        ("\"10\" < \"9\"", "1"),
        ("\"10\" < 9", "0"),
        ("@word == 0", "0"),
        ("\"\" == 0", "0"),
        ("@word < 1", "-Error converting string 'Müller' to number"),
        ("NULL < -inf", "1"),
        ("NULL == NULL", "1"),
        ("split(\"a,b\") == split(\"a,c\")", "1"),
        ("split(\"a\") > 1", "-Error converting string"),
    ]);
}

#[test]
fn a_missing_property_is_an_error_outside_exists() {
    check(&[
        ("exists(@absent)", "0"),
        ("exists(@n)", "1"),
        ("exists(lower(1))", "1"),
        ("exists(case(1, @absent, 0))", "0"),
        ("case(exists(@absent), @absent, \"none\")", "none"),
        ("exists(@absent) && @absent > 1", "0"),
        ("@absent == 1", "-Could not find the value"),
        ("strlen(@absent)", "-Could not find the value"),
    ]);
}

#[test]
fn functions_of_strings_work_on_bytes() {
    check(&[
        ("upper(@word)", "MüLLER"),
        ("lower(\"ÄB\")", "Äb"),
        ("lower(@n)", "nil"),
        ("strlen(@word)", "7"),
        ("strlen(@n)", "-Invalid type"),
        ("substr(\"abc\", -2, 5)", "bc"),
        ("strlen(substr(\"abc\", -4, 2))", "0"),
        ("strlen(substr(\"abc\", 2, -2))", "0"),
        ("contains(\"aaa\", \"aa\")", "2"),
        ("format(\"%s %s\", 0.5, NULL)", "0.5 (null)"),
        ("format(\"%\")", "-Bad format string!"),
        ("format(\"%d\", 1)", "-Unknown format specifier"),
        ("split(\"a; b;;c.\", \";\", \" .\")", "a b c"),
    ]);
}

#[test]
fn times_have_the_formats_of_c() {
    check(&[
        ("timefmt(1699000000, \"%a %-d %^b %Y %Z %z\")", "Fri 3 NOV 2023 GMT +0000"),
        ("timefmt(0, \"%Ey %f %Q 5%\")", "70 %f %Q 5%"),
        ("timefmt(-1)", "1969-12-31T23:59:59Z"),
        ("timefmt(\"x\")", "nil"),
        ("timefmt(parsetime(\"2023-11-14 and more\", \"%F\"))", "2023-11-14T00:00:00Z"),
        ("timefmt(parsetime(\"2023-02-31\", \"%F\"))", "2023-03-03T00:00:00Z"),
        ("timefmt(parsetime(\"3 March 99 1:05 PM +0200\", \"%d %b %y %I:%M %p %z\"))", "1999-03-03T13:05:00Z"),
        ("timefmt(parsetime(\"2020 60\", \"%Y %j\"))", "2020-02-29T00:00:00Z"),
        ("timefmt(parsetime(\"2020\", \"%Y\"))", "2019-12-31T00:00:00Z"),
        ("timefmt(parsetime(\"12:30\", \"%R\"))", "1899-12-31T12:30:00Z"),
        ("parsetime(\"2023-13-01\", \"%F\")", "nil"),
        ("timefmt(month(1700000000))", "2023-11-01T00:00:00Z"),
        ("timefmt(hour(1700000000))", "2023-11-14T22:00:00Z"),
        ("dayofweek(1700000000) + dayofyear(0) + monthofyear(0)", "2"),
        ("year(-1)", "nil"),
    ]);
}

#[test]
fn a_distance_needs_exactly_two_places() {
    check(&[
        ("floor(geodistance(0, 89, \"0,90\") / 1000)", "111"),
        ("geodistance(\"0,0\", \"0,1\", 5)", "nan"),
        ("geodistance(\"0,0\", \"nowhere\")", "nan"),
    ]);
}
