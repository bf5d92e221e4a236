"""Following a JSON Lines file."""

import json

from lab.jsonl import JsonLinesTail


def test_a_tail_reads_each_whole_line_once(tmp_path):
    path = tmp_path / "rows"
    tail = JsonLinesTail(path)
    assert tail.read() == []
    path.write_text('{"a": 1}\nno json\n[1]\n{"a":')
    assert tail.read() == [{"a": 1}]
    with path.open("a") as file:
        file.write(" 2}\n" + json.dumps({"a": 3}) + "\n")
    assert tail.read() == [{"a": 2}, {"a": 3}]
    assert tail.read() == []
