"""`hulse shell`: what the process does with its command line; what the commands say is tested beside them."""

import subprocess

from hulse import BINARY

MEMORY = ("--set", "metadataServiceUri=metadata-store:memory:local")


def shell(*arguments, answer=None):
    """Exit code, standard output, standard error."""
    done = subprocess.run([BINARY, "shell", *arguments], capture_output=True, text=True, timeout=60, input=answer or "")
    return done.returncode, done.stdout, done.stderr


def test_exit_codes_and_where_lines_go(tmp_path):
    code, out, err = shell("help")
    assert (code, err) == (0, "") and "       listledgers " in out
    assert shell() == (code, out, err)
    code, out, err = shell("help", "readledger")
    assert (code, err) == (0, "") and "-fe, --firstentryid VALUE" in out

    for arguments, expected_code, message in [
        (["dance"], 255, "unknown command `dance`"),
        (["listledgers", "-x"], 255, "unrecognized option `-x`"),
        (["listledgers"], 255, "no metadata service is configured"),
        (["readjournal", "-m", "5"], 1, "readjournal: this command reads or converts the files of a Java bookie"),
        (["-conf", str(tmp_path / "none.conf"), "listledgers"], 1, "cannot read the configuration file"),
        (["--set", "metadataServiceUri=http://a", "listledgers"], 1, "http://a"),
        ([*MEMORY, "listledgers"], 1, "this metadata store holds no cluster"),
        ([*MEMORY, "ledgermetadata", "-ledgerid", "x"], 255, "invalid ledger id `x`"),
    ]:
        code, out, err = shell(*arguments)
        assert (code, out) == (expected_code, ""), (arguments, err)
        assert err.startswith("hulse shell: ") and message in err, err


def test_configuration_from_a_file_and_answers_from_the_terminal(tmp_path):
    conf = tmp_path / "bookkeeper.conf"
    conf.write_text("# a bookie's\nmetadataServiceUri=metadata-store:memory:local\nbookiePort=3181\n")
    code, out, err = shell("-conf", str(conf), "initnewcluster")
    assert (code, err) == (0, "") and "Successfully initiated cluster." in out
    # Nobody answers, which is a no.
    code, out, err = shell("-conf", str(conf), "deleteledger", "-l", "7")
    assert (code, out, err) == (0, "Are your sure to delete Ledger : 7? (Y or N) ", "")
    code, out, err = shell("-conf", str(conf), "deleteledger", "-l", "7", answer="y\n")
    assert code == 1 and "there is no ledger 7" in err


def test_the_bookie_of_a_configuration_is_found_by_its_interface(tmp_path):
    conf = tmp_path / "bookkeeper.conf"
    conf.write_text("metadataServiceUri=metadata-store:memory:local\nbookiePort=1\nlisteningInterface=lo\n")
    code, out, err = shell("-conf", str(conf), "bookiesanity")
    # Nothing listens there, and nothing is said to be unknown about the bookie itself.
    assert code == 1 and "bookieId" not in err, err
    conf.write_text("metadataServiceUri=metadata-store:memory:local\nlisteningInterface=nowhere0\n")
    code, out, err = shell("-conf", str(conf), "bookiesanity")
    assert code == 1 and "listeningInterface=nowhere0" in err, err
