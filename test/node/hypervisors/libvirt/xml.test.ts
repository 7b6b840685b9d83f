/** Tests how XML is read and written. */

import { describe, expect, it } from "vitest";
import {
  elementsAt,
  parseXml,
  replaced,
  treeOf,
  writeXml,
} from "../../../../node/hypervisors/libvirt/xml.ts";
import * as fc from "../../../properties.ts";

describe("reading XML", () => {
  it("finds each element's line and place after characters of several bytes", () => {
    const xml = "<a>\r\n  <title>Büro 商店 🚀🚀</title>\n\n  <b x='🚀'/>\n<c/></a>";
    const root = parseXml(xml);
    const [, b] = root.children;
    expect(root.children.map(({ line }) => line)).toEqual([2, 4, 5]);
    expect(b).toMatchObject({ words: "<b x='🚀'/>" });
    expect(replaced(xml, [{ element: b!, by: "<d/>" }])).toBe(xml.replace("<b x='🚀'/>", "<d/>"));
    expect(root.end).toBe(xml.length);
  });

  it.each([
    ["an attribute twice", "<a b='1' b='2'/>"],
    ["a document type", "<!DOCTYPE a [<!ATTLIST a b CDATA 'c'>]><a/>"],
    ["an unknown entity", "<a>&b;</a>"],
    ["a zero byte", "<a>\0</a>"],
    ["a reference to a zero byte", "<a>&#0;</a>"],
    ["33 levels", "<a>".repeat(33) + "</a>".repeat(33)],
    ["more levels than the stack has room for", "<a>".repeat(80_000)],
    ["nothing but carriage returns", `<a>${"\r".repeat(250_000)}</a>`],
  ])("refuses %s", (_, xml) => {
    expect(() => parseXml(xml)).toThrow("HYPERVISOR_BAD_SPEC");
  });
});

describe("written XML", () => {
  it("has no comments, instructions, encodings or CDATA", () => {
    const xml = `<?xml version="1.0" encoding="UTF-7"?><a><!-- <b/> --><?c d?><e f="'">x<![CDATA[<g/>]]></e></a>`;
    expect(writeXml(parseXml(xml))).toBe("<a>\n  <e f='&apos;'>x&lt;g/&gt;</e>\n</a>\n");
  });

  it("keeps the order of words and elements", () => {
    const xml = "<a>one <b>two</b> three<c/></a>\n";
    expect(writeXml(parseXml(xml))).toBe(xml);
  });

  it("is read as the tree from which it was written", () => {
    const text = fc.string({ unit: fc.constantFrom(..."<>&'\"]; \t\r\n#aü🚀") });
    fc.assert(
      fc.property(text, text, (value, content) => {
        const tree = treeOf("a", {}, [treeOf("b", { value }, content)]);
        const [read] = elementsAt(parseXml(writeXml(tree)), "b");
        expect([read?.attributes, read?.text]).toEqual([{ value }, content]);
      }),
    );
  });
});
