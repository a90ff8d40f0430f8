"""The console's modules that read numbers and dates, without a browser."""

import json
import subprocess

from console_support import CHECKS

ASSETS = (CHECKS / "../../crates/listeners/web-console/assets").resolve()


def evaluate(module, expression):
    script = f"import * as it from '{(ASSETS / module).as_uri()}'; console.log(JSON.stringify({expression}));"
    return subprocess.run(["node", "--input-type=module", "-e", script], capture_output=True, text=True, timeout=60)


def test_floats_are_shown_as_they_were_written():
    payload = "new Uint8Array([8, ...new Uint8Array(Float32Array.of(0.1, 3.4028235e38, NaN, -Infinity).buffer), 0])"
    done = evaluate("avro.js", f"it.readAvro({{type: 'array', items: 'float'}}, {payload})")
    assert json.loads(done.stdout) == [0.1, 3.4028235e38, "NaN", "-Infinity"], done


def test_the_integers_of_settings_are_not_rounded():
    text = '{"a":9223372036854775807,"b":[-9007199254740993,7,0.5,"9007199254740993"]}'
    done = evaluate("api.js", f"[it.jsonText(it.parseExact('{text}')), it.jsonText(it.numberOf('9007199254740993'))]")
    assert json.loads(done.stdout) == [text, "9007199254740993"], done


def test_31_february_is_no_time():
    assert evaluate("format.js", "it.instantOf('2000-02-29T01:00', 'Europe/Berlin')").stdout == "951782400000\n"
    assert "is not a time" in evaluate("format.js", "it.instantOf('2030-02-31T01:00', 'UTC')").stderr
