"""Recipes are read completely, or rejected with the file, the line and the key."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proa.factory import recipe
from proa.factory.recipe_files import ExtraFile
from support import released

BASE = '[os]\nextends = "proa"\n'


def write(directory: Path, text: str, name: str = "mine.toml") -> Path:
    path = directory / name
    path.write_text(text)
    return path


def test_proas_own_recipe_is_valid() -> None:
    own = recipe.load(recipe.DEFAULT)
    assert own.id == "proa"
    assert "linux-image-cloud-amd64" in own.packages
    assert "proa-update.timer" in own.enable


def test_a_recipe_adds_to_lists_and_replaces_values(tmp_path: Path) -> None:
    own = recipe.load(recipe.DEFAULT)
    path = write(
        tmp_path,
        BASE
        + 'group = "web"\n[packages]\ninclude = ["strace"]\nexclude = ["vim-tiny"]\n'
        + '[kernel]\nflavour = "generic"\ncmdline_extra = ["quiet"]\n'
        + '[[files]]\npath = "/usr/share/x"\ncontent = "y"\nmode = "0755"\n',
    )
    mine = recipe.load(path)
    assert mine.group == "web"
    assert mine.name == own.name
    assert "strace" in mine.packages
    assert "vim-tiny" not in mine.packages
    assert "linux-image-amd64" in mine.packages
    assert "linux-image-cloud-amd64" not in mine.packages
    assert mine.cmdline == (*own.cmdline, "quiet")
    assert mine.files == (ExtraFile("/usr/share/x", "y", 0o755),)


def test_a_recipe_can_define_an_extension(tmp_path: Path) -> None:
    text = BASE + '[extensions.vpn]\npackages = ["wireguard-tools"]\nunits = ["vpn.service"]\n'
    mine = recipe.load(write(tmp_path, text))
    assert mine.extensions["vpn"] == recipe.Extension(("wireguard-tools",), ("vpn.service",))
    assert mine.extensions["compose"].packages == ("docker-compose",)
    with pytest.raises(recipe.RecipeError, match=r"line 5: extensions\.vpn\.units: must be a list"):
        recipe.load(write(tmp_path, text.replace("vpn.service", "vpn")))


def test_a_recipe_can_have_a_version_and_channels(tmp_path: Path) -> None:
    write(tmp_path, BASE + 'version = "1.1.0"\nchannels = ["alpha"]\n', "web.toml")
    path = write(tmp_path, '[os]\nextends = "web.toml"\nversion = "1.2.0"\nchannels = ["beta"]\n')
    mine = recipe.load(path)
    assert (mine.version, mine.channels) == ("1.2.0", ("alpha", "beta"))
    own = recipe.load(recipe.DEFAULT)
    assert (own.version, own.channels) == ("", ())


@pytest.mark.parametrize(
    ("text", "line", "expected"),
    [
        ('[kernel]\nflavor = "cloud"\n', 4, "did you mean 'flavour'"),
        ('[kernel]\nflavour = "tiny"\n', 4, "cloud, generic"),
        ('[pakages]\ninclude = ["jq"]\n', 3, "did you mean 'packages'"),
        ('[packages]\ninclude = "jq"\n', 4, "a list of strings"),
        ('[packages]\ninclude = ["jq; reboot"]\n', 4, "not a Debian package name"),
        ('[units]\nenable = ["x"]\n', 4, "not a unit name"),
        ('[remove]\npaths = ["../../etc/passwd"]\n', 4, "must be relative to /"),
        ('[image]\ncompression = "gzip"\n', 4, "zstd, lz4"),
        ('[kernel]\ncmdline_extra = ["a\\nb"]\n', 3, "kernel option"),
        ('version = "1.1"\n', 3, "os.version: '1.1' is not a version"),
        ("version = 1.1\n", 3, "os.version: must be a string"),
        ('channels = "alpha"\n', 3, "os.channels: must be a list of strings"),
        (
            'id = "x"\nchannels = ["al pha"]\n',
            4,
            "os.channels: 'al pha' is not a valid channel name",
        ),
        ('chanels = ["alpha"]\n', 3, "did you mean 'channels'"),
        ('[[files]]\npath = "/usr/../etc/shadow"\ncontent = ""\n', 4, "absolute path"),
        ('[[files]]\npath = "/var/x"\ncontent = ""\n', 4, "below /usr or /etc"),
        ('[[files]]\npath = "/usr/local/bin/x"\ncontent = ""\n', 4, "would be hidden"),
        ('[[files]]\npath = "/usr/x"\ncontent = ""\nmod = "0755"\n', 6, "did you mean 'mode'"),
        ('[[files]]\npath = "/usr/x"\ncontent = ""\nmode = "7777"\n', 6, "0644"),
    ],
)
def test_mistakes_are_reported_with_their_line(
    tmp_path: Path, text: str, line: int, expected: str
) -> None:
    path = write(tmp_path, BASE + text)
    with pytest.raises(recipe.RecipeError) as caught:
        recipe.load(path)
    assert f"{path}, line {line}:" in caught.value.message
    assert expected in caught.value.message


def test_invalid_toml_is_rejected_with_its_line(tmp_path: Path) -> None:
    path = write(tmp_path, '[os]\nname = "a\n')
    with pytest.raises(recipe.RecipeError, match=r"mine\.toml.*line 2"):
        recipe.load(path)


def test_recipes_that_extend_each_other_are_rejected(tmp_path: Path) -> None:
    write(tmp_path, '[os]\nextends = "b.toml"\n', "a.toml")
    write(tmp_path, '[os]\nextends = "a.toml"\n', "b.toml")
    with pytest.raises(recipe.RecipeError, match="extends itself"):
        recipe.load(tmp_path / "a.toml")


def test_a_missing_recipe_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(
        recipe.RecipeError, match=r"cannot read the recipe .*nothing\.toml: No such"
    ):
        recipe.load(tmp_path / "nothing.toml")


@given(st.text(alphabet=st.characters(codec="utf-8"), max_size=200))
def test_any_text_is_a_recipe_or_gives_a_recipe_error(
    tmp_path_factory: pytest.TempPathFactory, text: str
) -> None:
    path = write(tmp_path_factory.mktemp("r"), text)
    try:
        tomllib.loads(path.read_text())
        recipe.load(path)
    except tomllib.TOMLDecodeError:
        with pytest.raises(recipe.RecipeError):
            recipe.load(path)
    except recipe.RecipeError as error:
        assert str(path) in error.message


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (BASE + '[packages]\nexclude = ["jq"]', "packages.exclude: Proa needs jq to start Docker"),
        (BASE + '[packages]\nexclude = ["python3-tuf"]', "to verify updates"),
        (BASE + '[remove]\npaths = ["usr/sbin/ipt*"]', "paths: Proa needs /usr/sbin/iptables"),
        (BASE + '[remove]\npaths = ["usr/lib/python3"]', "to verify updates"),
        ('[os]\nid = "own"', "packages.include: Proa needs systemd to boot"),
    ],
)
def test_a_recipe_cannot_leave_out_what_proa_needs(tmp_path, text, message):
    with pytest.raises(recipe.RecipeError, match=message):
        recipe.load(write(tmp_path, text))


@pytest.mark.parametrize(
    "name",
    [
        *("zstd", "xz-utils", "curl", "knot", "sudo", "fdisk", "nftables", "dosfstools"),
        *("iproute2", "python3-jinja2", "docker-cli", "etcd-client"),
    ],
)
def test_leaving_out_what_one_feature_needs_gives_a_warning(tmp_path, name):
    mine = recipe.load(write(tmp_path, f'{BASE}[packages]\nexclude = ["{name}"]'))
    (warning,) = mine.warnings
    assert f"line 4: packages.exclude: without {name}, machines cannot " in warning
    assert name not in mine.packages


def test_leaving_out_xfsprogs_gives_one_warning(tmp_path):
    (warning,) = recipe.load(write(tmp_path, BASE + '[packages]\nexclude = ["xfsprogs"]')).warnings
    assert "without xfsprogs, machines cannot use XFS: new ones get ext4" in warning


def test_removing_what_one_feature_needs_gives_a_warning(tmp_path):
    (warning,) = recipe.load(write(tmp_path, BASE + '[remove]\npaths = ["usr/bin/etcd*"]')).warnings
    assert "remove.paths: without /usr/bin/etcdctl" in warning


@pytest.mark.parametrize("name", ["iptables", "kmod", "udev", "python3", "passwd", "dmsetup"])
def test_a_package_that_others_depend_on_is_not_missed(tmp_path, name):
    assert not recipe.load(write(tmp_path, f'{BASE}[packages]\nexclude = ["{name}"]')).warnings


@pytest.mark.parametrize("commit", released.COMMITS)
def test_a_copy_of_a_released_recipe_is_accepted(tmp_path, commit):
    text = (released.sources(commit) / "os/recipe.toml").read_text()
    copy, own = recipe.load(write(tmp_path, text)), recipe.load(recipe.DEFAULT)
    assert {"dm_verity", "erofs"} <= {*copy.initrd_required}
    assert "systemd-repart.service" in copy.remove_units
    assert any("initrd.required" in line for line in copy.warnings) == ("[initrd]" not in text)
    assert not own.warnings


def test_a_recipe_lists_the_extensions_to_build(tmp_path):
    write(tmp_path, BASE + 'extensions = ["podman"]\n', "base.toml")
    mine = recipe.load(write(tmp_path, '[os]\nextends = "base.toml"\nextensions = ["compose"]\n'))
    assert mine.chosen_extensions() == ("compose", "podman")
    assert mine.chosen_extensions(["nfs", "podman"]) == ("compose", "nfs", "podman")
    everything = recipe.load(write(tmp_path, BASE + 'extensions = ["all"]\n'))
    assert {*everything.chosen_extensions()} == {*mine.extensions}
    assert recipe.load(recipe.DEFAULT).chosen_extensions() == ()


def test_a_release_without_docker_needs_no_jq(tmp_path):
    path = write(tmp_path, BASE + '[packages]\nexclude = ["jq", "docker.io", "docker-cli"]')
    assert "jq" not in recipe.load(path).packages


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be", "cp1252"])
@pytest.mark.parametrize("end", ["\r\n", "\r"])
def test_a_recipe_from_any_editor_gives_the_same_result(tmp_path, encoding, end):
    text = BASE + '[[files]]\npath\t=\t"/etc/motd"\ncontent = """\nGrüße\n"""\n'
    (tmp_path / "saved.toml").write_bytes(text.replace("\n", end).encode(encoding))
    assert recipe.load(tmp_path / "saved.toml") == recipe.load(write(tmp_path, text))


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ('[packages]\ninclude = ["strace"]\n', "extends is missing"),
        ("", "extends is missing"),
        ('[os]\nextends = ""\n', "os.extends: no such recipe"),
        (f"```toml\n{BASE}```\n", "Markdown"),
        ('extends = "proa"\n', r"extends: belongs below \[os\]"),
        (BASE + 'include = ["strace"]\n', r"line 3: os.include: belongs below \[packages\]"),
        ('[os]\nextends = ["proa"]\n', "os.extends: must be a string"),
        (BASE + 'extensions = ["compse"]\n', "line 3: os.extensions: .*did you mean 'compose'"),
        ('extensions = ["compose"]\n' + BASE, r"belongs below \[os\]"),
        (BASE + '[extensions]\nbuild = ["compose"]\n', "os.extensions lists those to build"),
        ('[os]\nextends = "Proa"\n', "did you mean 'proa'"),
        ('[OS]\nextends = "proa"\n', "did you mean 'os'"),
        ('[os]\nextends\u00a0= "proa"\n', "line 2.*no-break space"),
        ("[os]\nextends = \u201cproa\u201d\n", "left double quotation mark"),
    ],
)
def test_the_message_names_the_cause_of_a_common_mistake(tmp_path, text, cause):
    with pytest.raises(recipe.RecipeError, match=cause):
        recipe.load(write(tmp_path, text))
