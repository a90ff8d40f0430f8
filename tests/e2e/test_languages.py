"""The official clients of Java and Go, each a program with scenarios of its own."""

import languages


def test_java(server):
    print(languages.run(languages.java(), server))


def test_go(server):
    print(languages.run(languages.go(), server))
