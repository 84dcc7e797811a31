from tests.reference.pages import WRITERS
from tests.support.pages import ROOT

for name, write in WRITERS.items():
    path, text = ROOT / name, write()
    if not path.exists() or path.read_text(encoding="utf-8") != text:
        path.write_text(text, encoding="utf-8")
        print(f"rewrote {name}")
