"""LangGraph's checkpointer and store: a graph resumes from its checkpoints, and finds exactly what it has stored."""

import itertools
import math
import operator
from typing import Annotated, TypedDict

import run
from langgraph.checkpoint.redis import RedisSaver
from langgraph.graph import START, StateGraph
from langgraph.store.redis import RedisStore
from langgraph.types import Command, interrupt
from search_run import DIMENSIONS, embed, expect, insist, names, rounds

# Search treats both the underscore and the hyphen specially.
NAMESPACE = ("memories", "user_1-a")
OTHER_NAMESPACE = ("settings", "user_2")

saver = RedisSaver(redis_client=run.client())
store = RedisStore(
    run.client(), index={"dims": DIMENSIONS, "embed": lambda texts: list(map(embed, texts)), "fields": ["text"]}
)
thread_ids = (f"thread-{number}" for number in itertools.count())


class State(TypedDict):
    steps: Annotated[list[str], operator.add]


def build_graph():
    builder = StateGraph(State)
    builder.add_node("plan", lambda _: {"steps": ["plan"]})
    builder.add_node("ask", lambda _: {"steps": [interrupt("which?")]})
    builder.add_edge(START, "plan")
    builder.add_edge("plan", "ask")
    return builder.compile(checkpointer=saver)


def converse(answer):
    """Runs the graph to its interrupt, and resumes it. Each attempt has its own thread, so no step runs twice."""
    config = {"configurable": {"thread_id": next(thread_ids)}}
    paused = graph.invoke({"steps": ["start"]}, config)
    assert [question.value for question in paused["__interrupt__"]] == ["which?"], paused

    finished = graph.invoke(Command(resume=answer), config)
    assert finished == {"steps": ["start", "plan", answer]}, finished
    return config


def check_checkpoints(answer):
    config = insist(converse, answer)
    history = [["start", "plan", answer], ["start", "plan"], ["start"], []]
    expect(lambda: graph.get_state(config).values["steps"], history[0])
    expect(lambda: [state.values["steps"] for state in graph.get_state_history(config)], history)
    expect(lambda: [saved.metadata["step"] for saved in saver.list(config, filter={"source": "loop"}, limit=2)], [2, 1])

    insist(saver.delete_thread, config["configurable"]["thread_id"])
    expect(lambda: list(saver.list(config)), [])


def put(item):
    store.put(NAMESPACE, item.name, {"text": item.text, "color": item.color})


def delete(item):
    store.delete(NAMESPACE, item.name)
    expect(lambda: store.get(NAMESPACE, item.name), None)


def cosine(first, second):
    return sum(map(operator.mul, first, second)) / math.hypot(*first) / math.hypot(*second)


def check_store(new, items):
    def found(**options):
        return [memory.key for memory in store.search(NAMESPACE, **options)]

    expect(lambda: store.get(NAMESPACE, new.name).value, {"text": new.text, "color": new.color})
    expect(lambda: sorted(found(limit=100)), sorted(names(items)))

    black = [item for item in items if item.color == "black"]
    expect(lambda: sorted(found(filter={"color": "black"}, limit=100)), sorted(names(black)))

    by_similarity = sorted(items, key=lambda item: -cosine(item.vector, new.vector))
    expect(lambda: found(query=new.text, limit=3), names(by_similarity[:3]))

    expect(lambda: store.list_namespaces(prefix=("settings",)), [OTHER_NAMESPACE])


insist(saver.setup)
insist(store.setup)
insist(store.put, OTHER_NAMESPACE, "item0", {"text": "not a memory", "color": "black"})
graph = build_graph()
for new, items in rounds(put, delete):
    check_store(new, items)
    check_checkpoints(new.name)
