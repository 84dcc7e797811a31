import subprocess
import sys

WITHOUT_THE_EXTENSION = """
import sys
sys.modules["google_crc32c._crc32c"] = None
import kvstore.backup_format.blocks
from kvstore.base.checksums import IS_SLOW, crc32c, extend_crc
print(IS_SLOW, hex(extend_crc(crc32c(b"1234"), b"56789")))
"""


def test_checksums_in_pure_python_are_the_same_and_print_no_warning():
    done = subprocess.run([sys.executable, "-c", WITHOUT_THE_EXTENSION], capture_output=True, check=True)
    assert (done.stdout, done.stderr) == (b"True 0xe3069283\n", b"")
