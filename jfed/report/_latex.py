"""Writes any text for pdflatex, in commands that need no package and work in the default font encoding."""

import re
import unicodedata


def _pairs(text: str) -> dict[str, str]:
    """Reads words such as "≤leq", each a character and its command."""
    return {word[0]: f"\\{word[1:]}" for word in text.split()}


_MATH = _pairs("""
    αalpha βbeta γgamma δdelta εvarepsilon ϵepsilon ζzeta ηeta θtheta ϑvartheta ιiota κkappa λlambda μmu νnu ξxi πpi
    ϖvarpi ρrho ϱvarrho σsigma ςvarsigma τtau υupsilon φvarphi ϕphi χchi ψpsi ωomega
    ΓGamma ΔDelta ∆Delta ΘTheta ΛLambda ΞXi ΠPi ΣSigma ΥUpsilon ΦPhi ΨPsi ΩOmega
    ±pm ∓mp ×times ÷div ·cdot ⋅cdot ∗ast ⋆star ★star •bullet ∘circ ⊕oplus ⊗otimes ⊙odot †dagger ‡ddagger
    ≤leq ⩽leq ≥geq ⩾geq ≠neq ≈approx ∼sim ≃simeq ≡equiv ∝propto ≪ll ≫gg ∈in ∉notin ⊂subset ⊆subseteq ∪cup ∩cap
    →rightarrow ←leftarrow ↔leftrightarrow ↑uparrow ↓downarrow ⇒Rightarrow ⇐Leftarrow ⇔Leftrightarrow ↦mapsto
    ∞infty ∂partial ∇nabla ∑Sigma ∏Pi √surd ✓surd ✗times ∅emptyset ∀forall ∃exists ¬neg ∧wedge ∨vee ⊤top ⊥bot ℓell
    ‖Vert ⟨langle ⟩rangle ⌊lfloor ⌋rfloor ⌈lceil ⌉rceil
""") | {"ο": "o", "−": "-", "°": r"{}^\circ", "′": "{}'"}
_WORDS = _pairs("""
    ~textasciitilde ^textasciicircum <textless >textgreater |textbar \\textbackslash –textendash —textemdash …dots
    ‘textquoteleft ’textquoteright “textquotedblleft ”textquotedblright ¡textexclamdown ¿textquestiondown
    ßss æae ÆAE œoe ŒOE øo ØO łl ŁL ıi §S ¶P £pounds €texteuro ©copyright ®textregistered ™texttrademark
""")
_TEXT = (
    {sign: f"\\{sign}" for sign in "&%$#_{}"}
    | {sign: f"{command}{{}}" for sign, command in _WORDS.items()}
    | {sign: f"${command}$" for sign, command in _MATH.items()}
    | dict(zip("ΑΒΕΖΗΙΚΜΝΟΡΤΧ‐‑⁄", "ABEZHIKMNOPTX--/", strict=True))
    | {"[": "{[}", "*": "{*}"}  # after a line break these would open an argument
    | {'"': r"\texttt{\char34}", "`": r"\`{}"}  # only the typewriter font has a straight quotation mark
    | {"„": ",,", "‚": ",", "«": r"$\ll$", "»": r"$\gg$"}
)
_ACCENTS = dict(
    zip("\u0300\u0301\u0302\u0303\u0304\u0306\u0307\u0308\u030a\u030b\u030c\u0323", "`'^~=u.\"rHvd", strict=True)
) | dict.fromkeys("\u0326\u0327\u0328", "c")  # the cedilla is the only hook below that the default encoding has
_MATH_ACCENTS = {"\u0301": "acute", "\u0302": "hat", "\u0303": "tilde", "\u0304": "bar", "\u0308": "ddot"}
_SCRIPTS = {"<super>": "textsuperscript", "<sub>": "textsubscript"}


def latex(text: str) -> str:
    r"""The LaTeX of a line of text. A character that pdflatex cannot set is shown as its code point.

    >>> print(latex("ε ≤ 8, 5 %"), latex("x²"), latex("é"), latex("中"))
    $\varepsilon$ $\leq$ 8, 5 \% x\textsuperscript{2} \'{e} {[}U+4E2D]
    """
    letters = re.findall(".[\u0300-\u036f]*", unicodedata.normalize("NFC", text), re.DOTALL)
    return re.sub(r"([-'])(?=\1)", r"\1{}", "".join(map(_letter, letters)))  # else two would join to one sign


def _letter(letter: str) -> str:
    """A character with its accents."""
    if letter in _TEXT:
        return _TEXT[letter]
    if letter.isascii():
        return letter
    base, *marks = list(unicodedata.normalize("NFD", letter))
    if base in _MATH and len(marks) == 1 and marks[0] in _MATH_ACCENTS:
        return f"$\\{_MATH_ACCENTS[marks[0]]}{{{_MATH[base]}}}$"
    if marks and base.isascii() and base.isalpha() and all(mark in _ACCENTS for mark in marks):
        written = r"\i" if base == "i" and any(_ACCENTS[mark] not in "cd" for mark in marks) else base
        for mark in sorted(marks, key=lambda mark: _ACCENTS[mark] in "cd"):  # one above needs a bare letter
            written = f"\\{_ACCENTS[mark]}{{{written}}}"
        return written
    plain = unicodedata.normalize("NFKC", letter)  # such as μ for the micro sign, and 2 for ²
    if plain != letter:
        script = _SCRIPTS.get(unicodedata.decomposition(letter[0]).partition(" ")[0])
        return f"\\{script}{{{latex(plain)}}}" if script else latex(plain)
    if len(letter) > 1:
        return "".join(map(_letter, letter))
    return f"{{[}}U+{ord(letter):04X}]"
