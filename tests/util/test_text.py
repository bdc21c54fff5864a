"""The form of Unicode in which a settings file is saved."""

import pytest

from anabranch._util.text import unicode_encoding


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_a_file_is_read_and_written_back_as_it_was_saved(encoding):
    text = "données/\r\n*.key\r\n"
    data = text.encode(encoding)
    found = unicode_encoding(data)
    assert (data.decode(found), text.encode(found)) == (text, data)
