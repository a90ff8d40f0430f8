// Ranks the manual's sections for mdBook's search box. `search_index.py` appends the call of `install`.
//
// No word of a query is required. Each adds to a section's score as in BM25F: more if it is rare, most in a heading, and
// little for repetitions. Words that meet in one paragraph or row count more than those scattered over a long table.

const MAX_RESULTS = 30;
// What one occurrence of a word counts. Those in a text of average length count 1.
const IN_HEADING = 5;
const IN_HEADING_ABOVE = 1.5;
const IN_LABEL = 1.5;
// BM25's k1 and b: how slowly repetitions stop counting, and how much a long text dilutes a word.
const SATURATION = 2;
const DILUTION = 0.6;
// Words that fewer sections have than this are about equally rare.
const RARE = 10;
// What these count, compared with a word as it was typed.
const SYNONYM = 0.75;
const GUESS = 0.7;
const PAIR = 0.3;
const VAGUE = 0.4;
// What a page adds that has the words throughout, and a heading of which the query names every word.
const PAGE_SHARE = 0.6;
const WHOLE_HEADING = 0.3;

const STOP_WORDS = new Set(
  `a about all an and any are as at be been but by can could did do does for from get has have how i if in into is it its me my
  of on or our please s should so some that the their them then there these this to use using via want was we what when where
  which who why with would you your apache hulse`.split(/\s+/),
);

// Questions are full of these words. Some are rare in the manual, and would otherwise outweigh the subject.
const VAGUE_WORDS = new Set(
  `after again already always another anything automatically before best between each every everything getting good handle
  happens just keeps like long look make many mean much need never number off old one only other out over own per possible put right run
  same something specific still support take tell than too try turn up usage way while will without work works working wrong`.split(/\s+/),
);

/** Takes the place of mdBook's index, which its search box loads with `elasticlunr` once this script has run. */
function install({ sections, synonyms }) {
  window.search.doc_urls = sections.map((section) => section.url);
  window.search.results_options = { limit_results: MAX_RESULTS, teaser_word_count: 30 };
  elasticlunr.Index.load = () => new Index(sections, synonyms);
  const results = window.document?.getElementById("mdbook-searchresults");
  if (results) new MutationObserver(() => results.querySelectorAll("a").forEach(dropStopWords)).observe(results, { childList: true });
}

/** The page of a result highlights the words of the query even within others, so "a" would mark each such letter. */
function dropStopWords(link) {
  const words = wordsOf(new URLSearchParams(link.search).get("highlight"));
  link.search = `highlight=${encodeURIComponent(words.join(" "))}`;
}

class Index {
  /** For each term, how much it occurs in each section, by the section's number. */
  counts = new Map();
  /** For each term, the terms that mean the same. */
  synonyms = new Map();
  /** The number of sections of each page. */
  pageSizes = new Map();

  constructor(sections, synonyms) {
    this.sections = sections.map((section) => ({
      ...section,
      page: section.url.split("#")[0],
      headingTerms: section.headings.map(termsOf),
      passageTerms: section.passages.map(termsOf),
    }));
    const lengths = this.sections.map((section) => sum(section.passageTerms, (terms) => terms.length));
    const averageLength = sum(lengths, (length) => length) / lengths.length;
    this.sections.forEach((section, ref) => {
      increase(this.pageSizes, section.page, 1);
      this.add(ref, new Set(section.headingTerms.at(-1)), IN_HEADING);
      this.add(ref, new Set(section.headingTerms.slice(0, -1).flat()), IN_HEADING_ABOVE);
      this.add(ref, new Set(section.labels.flatMap(termsOf)), IN_LABEL);
      // A row that begins with the name of a key or a metric defines it, however long its table is.
      const defined = section.passages.flatMap((passage) => passage.match(/^\w+(?=\W*\|)/) ?? []).filter(isName);
      this.add(ref, new Set(defined.flatMap(wordsOf).map(stem)), IN_HEADING);
      this.add(ref, section.passageTerms.flat(), 1 / (1 - DILUTION + (DILUTION * lengths[ref]) / averageLength));
    });
    for (const group of synonyms) {
      const terms = group.map((phrase) => wordsOf(phrase).map(stem).join(" "));
      for (const term of terms) this.synonyms.set(term, [...(this.synonyms.get(term) ?? []), ...terms]);
    }
    this.vocabulary = [...stems.keys()];
  }

  add(ref, terms, weight) {
    for (const term of terms) {
      if (!this.counts.has(term)) this.counts.set(term, new Map());
      increase(this.counts.get(term), ref, weight);
    }
  }

  /** Returns the best sections, in the form that mdBook shows. */
  search(query) {
    const typed = wordsOf(query.replace(/^what is an? /i, "concepts "));
    const pairs = pairsOf(typed.map(stem));
    const words = typed.map((word, at) => this.match(stem(word), this.readings(word, [pairs[at - 1], pairs[at]])));
    const phrases = pairs.map((pair) => this.match(pair, new Map([[pair, PAIR]])));
    const refs = new Set(words.flatMap((word) => [...word.inSections.keys()]));
    const results = [...refs].map((ref) => this.result(ref, words, phrases));
    return results.sort((a, b) => b.score - a.score).slice(0, MAX_RESULTS);
  }

  /** Returns the terms that a word of a query may stand for, alone or with a neighbour, and the weight of each. */
  readings(word, pairs) {
    const term = stem(word);
    const weight = VAGUE_WORDS.has(word) ? VAGUE : 1;
    const synonymsOf = (each, share) => (this.synonyms.get(each) ?? []).map((synonym) => [synonym, share * SYNONYM]);
    const synonyms = [...synonymsOf(term, weight), ...pairs.flatMap((pair) => synonymsOf(pair, 1))];
    const isKnown = this.counts.has(term) || synonyms.length > 0;
    const guesses = isKnown ? [] : this.vocabulary.filter((known) => known.startsWith(word) || isTypo(word, known));
    return new Map([...guesses.map((guess) => [stem(guess), GUESS]), ...synonyms, [term, weight]]);
  }

  /** Scores one term of a query in each section and page. Only its best reading counts there. */
  match(typed, readings) {
    const match = { values: new Map(), inSections: new Map(), inPages: new Map() };
    for (const [term, weight] of readings) {
      if (!this.counts.has(term)) continue;
      // A rare synonym must not outweigh the common word that was typed.
      const value = weight * Math.min(this.rarity(term), this.rarity(typed));
      match.values.set(term, value);
      const pageCounts = new Map();
      for (const [ref, count] of this.counts.get(term)) {
        raise(match.inSections, ref, (value * count) / (count + SATURATION));
        increase(pageCounts, this.sections[ref].page, count);
      }
      for (const [page, count] of pageCounts) raise(match.inPages, page, (value * count) / (count + this.pageSizes.get(page) + SATURATION));
    }
    return match;
  }

  rarity(term) {
    return Math.log(1 + this.sections.length / ((this.counts.get(term)?.size ?? 0) + RARE));
  }

  result(ref, words, phrases) {
    const section = this.sections[ref];
    const own = sum([...words, ...phrases], (match) => match.inSections.get(ref) ?? 0);
    const page = sum(words, (word) => word.inPages.get(section.page) ?? 0);
    const heading = wordsOf(section.headings.at(-1)).map(stem);
    const named = heading.filter((term) => words.some((word) => word.values.has(term))).length / (heading.length || 1);
    const { body, coverage } = bestPassage(section, words);
    const score = section.weight * (own + PAGE_SHARE * page) * (1 + WHOLE_HEADING * named) * (0.5 + coverage);
    // mdBook escapes the body, but not the headings.
    const breadcrumbs = section.headings.join(" » ").replaceAll("&", "&amp;").replaceAll("<", "&lt;");
    return { ref, score, doc: { breadcrumbs, body } };
  }
}

/** Returns the passage that covers most of the query together with the headings, and that share from 0 to 1. */
function bestPassage(section, words) {
  const valueIn = (terms, word) => terms.reduce((best, term) => Math.max(best, word.values.get(term) ?? 0), 0);
  const inHeadings = words.map((word) => valueIn(section.headingTerms.flat(), word));
  const values = [...section.passageTerms, []].map((terms) => sum(words, (word, at) => Math.max(inHeadings[at], valueIn(terms, word))));
  const best = Math.max(...values);
  return { body: section.passages[values.indexOf(best)] ?? "", coverage: best / sum(words, (word) => Math.max(0, ...word.values.values())) };
}

/** Returns the stems of a text, their adjacent pairs, and those of the parts of names such as `maxMessageSize`. */
function termsOf(text) {
  const names = (text.match(/\w+/g) ?? []).filter(isName);
  const parts = names.map((name) => name.replace(/(?<=[a-z])(?=[A-Z])|_/g, " "));
  return [text, ...parts].flatMap((each) => {
    const terms = wordsOf(each).map(stem);
    return [...terms, ...pairsOf(terms)];
  });
}

function isName(word) {
  return /[a-z][A-Z]|_/.test(word);
}

function wordsOf(text) {
  const plain = text.toLowerCase().replace(/\b(\w+n['’]t|cannot|cant|wont|doesnt|unable)\b/g, "not").replace(/\blog (in|on)$/, "login");
  return (plain.match(/\w+/g) ?? []).filter((word) => !STOP_WORDS.has(word));
}

function pairsOf(terms) {
  return terms.slice(1).map((term, at) => `${terms[at]} ${term}`);
}

const stems = new Map();

function stem(word) {
  // The stemmer removes "ful", but not "fully".
  if (!stems.has(word)) stems.set(word, elasticlunr.stemmer(word.replace(/(?<=.ful)ly$/, "")));
  return stems.get(word);
}

/** Whether one letter is wrong, missing, added or swapped. A short word is too close to many others. */
function isTypo(typed, known) {
  if (typed.length < 5) return false;
  let at = 0;
  while (at < typed.length && typed[at] === known[at]) at++;
  const restsAgree = (inTyped, inKnown) => typed.slice(at + inTyped) === known.slice(at + inKnown);
  const isSwapped = typed[at] === known[at + 1] && typed[at + 1] === known[at];
  return at > 0 && (restsAgree(1, 1) || restsAgree(0, 1) || restsAgree(1, 0) || (isSwapped && restsAgree(2, 2)));
}

function increase(counts, key, amount) {
  counts.set(key, (counts.get(key) ?? 0) + amount);
}

function raise(scores, key, score) {
  scores.set(key, Math.max(scores.get(key) ?? 0, score));
}

function sum(items, valueOf) {
  return items.reduce((total, item, at) => total + valueOf(item, at), 0);
}
