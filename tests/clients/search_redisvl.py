"""An index of RedisVL: each kind of query finds exactly the acknowledged records."""

import struct
from collections import Counter

import run
from redis.commands.search import reducers
from redisvl.index import SearchIndex
from redisvl.query import (
    AggregationQuery,
    CountQuery,
    FilterQuery,
    HybridQuery,
    TextQuery,
    VectorQuery,
    VectorRangeQuery,
)
from redisvl.query.filter import Num, Tag, Text
from search_run import DIMENSIONS, expect, insist, names, rounds

# HNSW searches so few vectors exactly.
VECTORS = {"dims": DIMENSIONS, "algorithm": "hnsw", "distance_metric": "l2", "datatype": "float32"}
SCHEMA = {
    "index": {"name": "items", "prefix": "items"},
    "fields": [
        {"name": "name", "type": "tag"},
        {"name": "color", "type": "tag"},
        {"name": "price", "type": "numeric", "attrs": {"sortable": True}},
        {"name": "text", "type": "text"},
        {"name": "vector", "type": "vector", "attrs": VECTORS},
    ],
}
RADIUS = 1.5

index = SearchIndex.from_dict(SCHEMA, redis_client=run.client())


def put(item):
    index.load([{**vars(item), "vector": struct.pack(f"<{DIMENSIONS}f", *item.vector)}], id_field="name")


def delete(item):
    index.drop_keys(index.key(item.name))


def found(query):
    return [record["name"] for record in index.query(query)]


def check_vectors(new, items):
    by_distance = sorted(items, key=lambda item: item.distance(new.vector))
    expect(lambda: found(VectorQuery(new.vector, "vector", ["name"], num_results=5)), names(by_distance[:5]))

    cheap = VectorQuery(new.vector, "vector", ["name"], Num("price") < 0, num_results=3)
    expect(lambda: found(cheap), names(item for item in by_distance if item.price < 0)[:3])

    near = VectorRangeQuery(new.vector, "vector", ["name"], distance_threshold=RADIUS, num_results=100)
    expect(lambda: found(near), names(item for item in by_distance if item.distance(new.vector) <= RADIUS))


def check_filters(new, items):
    def finds(condition, matches):
        query = FilterQuery(condition, ["name"], num_results=100, sort_by="price")
        expect(lambda: found(query), names(filter(matches, items)))

    finds(Tag("color") == [new.color, "black"], lambda item: item.color in (new.color, "black"))
    finds((Tag("color") != "red") & (Num("price") >= 0), lambda item: item.color != "red" and item.price >= 0)
    finds(Text("text") == "sleeping cats", lambda item: "sleeping cats" in item.text)
    finds(Text("text") % "hors*", lambda item: "horses" in item.text)
    expect(lambda: index.query(CountQuery(Num("price") < 0)), sum(item.price < 0 for item in items))

    def pages():
        query = FilterQuery("*", ["name"], sort_by="price")
        return [record["name"] for page in index.paginate(query, page_size=7) for record in page]

    expect(pages, names(items))


def check_text(new, items):
    _, animal, _, story = new.text.split()
    query = TextQuery(f"{animal} {story}", "text", return_fields=["name"], num_results=100, stopwords=None)
    expect(lambda: sorted(found(query)), sorted(names(item for item in items if animal in item.text)))


def check_hybrid(new, items):
    def hybrid(**options):
        story = new.text.split()[-1]
        return HybridQuery(story, "text", new.vector, "vector", return_fields=["name"], stopwords=None, **options)

    # The new item is the best in both searches. The other scores for the text are 0, so the vectors order the rest.
    by_distance = sorted(items, key=lambda item: item.distance(new.vector))
    weighted = hybrid(vector_search_method="KNN", combination_method="LINEAR", num_results=5)
    expect(lambda: found(weighted), names(by_distance[:5]))

    ranked = hybrid(combination_method="RRF", yield_combined_score_as="score", num_results=1)
    expect(lambda: [(row["name"], row["score"]) for row in index.query(ranked)], [(new.name, f"{2 / 61:.12g}")])

    cheap = hybrid(filter_expression=Num("price") < 0, num_results=100)
    expect(lambda: sorted(found(cheap)), sorted(names(item for item in items if item.price < 0)))


def check_aggregation(items):
    def totals():
        query = AggregationQuery("*").group_by("@color", reducers.sum("@price").alias("total"))
        rows = index.aggregate(query).rows
        return {row[1].decode(): int(row[3]) for row in rows}

    expected = Counter()
    for item in items:
        expected[item.color] += item.price
    expect(totals, dict(expected))


insist(index.create)
for new, items in rounds(put, delete):
    check_vectors(new, items)
    check_filters(new, items)
    check_text(new, items)
    check_hybrid(new, items)
    check_aggregation(items)
