# A guest in a boot sector that rewrites PAGES pages of its memory, PER_TICK of them a hundred times in a second.
# It checks the first WORDS words of a page, and then changes them. The contents do not compress.
# On its serial port it prints B when it has filled its memory, a dot for each round over it, and E for each error.
# If STILL is 1, it makes a round only when it gets a byte on that port, and changes only 13 of 32 parts of its memory.

        .code16
        .set FIRST, 0x200000

        cli
        xor %ax, %ax
        mov %ax, %ds
        mov %ax, %ss
        mov $0x7c00, %sp
        ljmp $0, $start
start:  # Give %es a limit of 4 GiB, and return to real mode.
        lgdt table
        mov %cr0, %eax
        inc %ax
        mov %eax, %cr0
        mov $8, %bx
        mov %bx, %es
        dec %ax
        mov %eax, %cr0
        xor %bx, %bx
        mov %bx, %es
        # The timer interrupts at 100 Hz, and only wakes the guest.
        movl $tick, 8 * 4
        mov $0x34, %al
        out %al, $0x43
        mov $11932, %ax
        out %al, $0x40
        mov %ah, %al
        out %al, $0x40

        # %edi: the page. %ebp: the round.
        xor %ebp, %ebp
        mov $FIRST, %edi
fill:   mov %edi, %ebx
        xor %ecx, %ecx
1:      imul $0x2c9277b5, %ebx
        rol $13, %ebx
        mov %ebx, %es:(%edi, %ecx, 4)
        inc %cx
        cmp $1024, %cx
        jb 1b
        add $4096, %edi
        cmp $FIRST + PAGES * 4096, %edi
        jb fill
        mov $'B', %al
        call say
        mov $FIRST, %edi

sleep:  sti
        hlt
.if STILL
        mov $0x3fd, %dx
        in %dx, %al
        test $1, %al
        jz sleep
        mov $0x3f8, %dx
        in %dx, %al
.endif
        mov $PER_TICK, %esi
page:   lea (%edi, %ebp), %eax
        lea 1(%eax), %ebx
.if STILL
        mov %edi, %ecx
        and $31 << 18, %ecx
        cmp $13 << 18, %ecx
        jb 4f
        mov %edi, %eax
        mov %edi, %ebx
.endif
4:      xor %ecx, %ecx
1:      imul $0x2c9277b5, %eax
        rol $13, %eax
        imul $0x2c9277b5, %ebx
        rol $13, %ebx
        cmp %eax, %es:(%edi, %ecx, 4)
        je 2f
        push %ax
        mov $'E', %al
        call say
        pop %ax
2:      mov %ebx, %es:(%edi, %ecx, 4)
        inc %cx
        cmp $WORDS, %cx
        jb 1b
        add $4096, %edi
        cmp $FIRST + PAGES * 4096, %edi
        jb 3f
        mov $FIRST, %edi
        inc %ebp
        mov $'.', %al
        call say
3:      dec %esi
        jnz page
        jmp sleep

say:    mov $0x3f8, %dx
        out %al, %dx
        ret

tick:   push %ax
        mov $0x20, %al
        out %al, $0x20
        pop %ax
        iret

        .balign 8
table:  .word 15
        .long table
        .word 0
        .quad 0x00cf92000000ffff

        .org 510
        .word 0xaa55
